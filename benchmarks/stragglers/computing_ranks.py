"""One rank that trains a small transformer on samples of uneven length, with `rebatch` and with its alternatives."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from math import log, sqrt
from operator import call
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import BatchSampler, DataLoader
from transformers.trainer_pt_utils import BatchRebalanceSampler, DistributedLengthGroupedSampler

from benchmarks.stragglers.cases import SETTINGS, Setting
from benchmarks.stragglers.language_model import WORDS, LanguageModel, Texts, join_samples, pad_samples
from benchmarks.stragglers.timed_runs import OURS, PEER, PLAIN, connect_pinned, share_core, time_scripts
from benchmarks.stragglers.training_loops import run_rank, train_balanced, train_unbalanced
from ripieno.distributed import check_rebatch

MEAN_LENGTH = 100
MAX_RAW_LENGTH = 2048
GROUPED = "length grouping"
SCRIPTS = (PLAIN, "balance", OURS, PEER, GROUPED, "padding_free")


class Script:
    """One way to run an epoch, with its own model. The loss is the mean over a step's tokens."""

    def __init__(self, name: str, setting: Setting, samples: Any) -> None:
        self._name = name
        self._accumulate = setting.accumulate
        self._lengths = list(map(len, samples))
        ranks = [self._list_batches(setting, rank) for rank in range(dist.get_world_size())]
        tokens = [sum(self._lengths[index] for batch in row for index in batch) for row in zip(*ranks, strict=True)]
        self._step_tokens = torch.tensor(tokens).view(-1, setting.accumulate).sum(1).tolist()
        collate = join_samples if name == "padding_free" else pad_samples
        self._loader = DataLoader(samples, batch_sampler=ranks[dist.get_rank()], collate_fn=collate)
        self._model = _wrap_model(is_sharded=setting.is_sharded)
        self._optimizer = torch.optim.SGD(self._model.parameters(), 0.1)
        self._step = 0
        if name == OURS:
            check_rebatch(self._loader, self._model, call, cost=self._lengths, tokens=self._lengths)

    def __call__(self) -> None:
        self._step = 0
        for _ in self._iterate():
            self._optimizer.step()
            self._optimizer.zero_grad()
            self._step += 1

    def copy_weights(self) -> Tensor:
        parts = (getattr(parameter, "full_tensor", parameter.clone)() for parameter in self._model.parameters())
        return torch.nn.utils.parameters_to_vector(parts).detach()

    def _iterate(self) -> Iterator[None]:
        if self._name not in ("balance", OURS):
            return train_unbalanced(self._loader, self._model, self._accumulate, self._run_plain_pass)
        options = {"cost": self._lengths, "tokens": self._lengths, "rebatch": self._name == OURS}
        return train_balanced(self._loader, self._model, self._accumulate, self._run_pass, **options)

    def _run_pass(self, texts: Texts, weight: float) -> None:
        (self._model(texts) * weight).backward()

    def _run_plain_pass(self, texts: Texts, _: float) -> None:
        tokens = int(texts.pairs[..., 1].count_nonzero())
        self._run_pass(texts, tokens * dist.get_world_size() / self._step_tokens[self._step])

    def _list_batches(self, setting: Setting, rank: int) -> list[list[int]]:
        ranks = dist.get_world_size()
        per_rank = setting.accumulate * setting.batch_size
        if self._name == PEER:
            peer: Any = BatchRebalanceSampler(
                self._lengths, ranks * per_rank, ranks, setting.accumulate, shuffle=False, rank=rank
            )
            return list(peer)
        order: Any = range(rank, len(self._lengths), ranks)
        if self._name == GROUPED:  # with the group size that Trainer uses
            order = DistributedLengthGroupedSampler(per_rank, num_replicas=ranks, rank=rank, lengths=self._lengths)
        return list(BatchSampler(order, setting.batch_size, drop_last=False))


def measure_settings(
    steps: int, runs: int, seed: int, folder: str, names: Sequence[str] = SCRIPTS
) -> list[dict[str, Any]]:
    rows = []
    for setting in SETTINGS:
        count = steps * dist.get_world_size() * setting.accumulate * setting.batch_size
        lengths = _draw_lengths(setting, count, random.Random(seed), folder)
        torch.manual_seed(seed)
        samples = [torch.randint(1, WORDS, (length + 1,)).unfold(0, 2, 1) for length in lengths]
        scripts = {name: Script(name, setting, samples) for name in (names if setting.has_peers else (PLAIN, OURS))}
        start = scripts[PLAIN].copy_weights()
        with share_core() if setting.has_slow_rank and dist.get_rank() == 1 else nullcontext():
            timed = time_scripts(setting.name, scripts, sum(lengths), runs)
        plain = scripts[PLAIN].copy_weights()
        for row in timed:
            distance = (scripts[row["script"]].copy_weights() - plain).norm() / (plain - start).norm()
            rows.append(row | {"weights' error": float(distance)})
    return rows


def _draw_lengths(setting: Setting, count: int, generator: random.Random, folder: str) -> list[int]:
    """Draw from the setting's file. Without a folder, draw log-normal lengths with its spread."""
    name, variation = setting.lengths
    drawn = [generator.lognormvariate(0, sqrt(log(1 + variation**2))) for _ in range(count)]
    if folder and name:
        stored = [min(float(line), MAX_RAW_LENGTH) for line in Path(folder, f"{name}.txt").read_text().split()]
        drawn = generator.choices(stored, k=count)
    scale = MEAN_LENGTH / fmean(drawn)
    return [max(2, round(length * scale)) for length in drawn]


def _wrap_model(*, is_sharded: bool) -> Any:
    torch.manual_seed(0)
    model = LanguageModel()
    if not is_sharded:
        return DistributedDataParallel(model)
    for layer in model.layers:
        fully_shard(layer)
    return fully_shard(model)


if __name__ == "__main__":
    run_rank(measure_settings, connect_pinned)
