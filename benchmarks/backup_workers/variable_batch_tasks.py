"""Tasks whose batches differ in cost. A sleep imitates the accelerator, so that workers do not compete for cores."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import Dataset, TensorDataset

from examples.gpt.task import Bytes, Gpt
from ripieno import Split, Task, Weighted
from ripieno.orchestrator.engine.worker_pools.latency_models import LogNormal, Model, Pareto, Uniform, hash_to_uniform

SAMPLES, MEAN_S = 400, 0.04
COSTS: dict[str, Model] = {"uniform": Uniform(0.2, 1.8), "log-normal": LogNormal(1.0), "Pareto 1.5": Pareto(1.5)}

S_PER_POSITION = 0.0006
STALL, STALL_AFTER, STALL_S = "BENCHMARK_STALL_FILE", 20, 4.0
"""The first worker that can delete the file in this variable, after that many gradients, stalls for that long."""


class CostlySamples(Task):
    """A linear model. Each sample takes a time that depends only on the sample."""

    def model(self, costs: str, seed: int) -> nn.Module:
        self._costs, self._seed = COSTS[costs], seed
        return nn.Linear(8, 2)

    def data(self, split: Split) -> Dataset[Any]:
        samples = SAMPLES if split == Split.TRAIN else 8
        values = torch.randn(samples, 9, generator=torch.Generator().manual_seed(samples))
        return TensorDataset(values[:, 1:], (values[:, :2].sum(1) > 0).long(), torch.arange(samples))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if model.training:
            time.sleep(MEAN_S * self._costs.seconds(hash_to_uniform(self._seed, int(batch[2][0]))))
        return cross_entropy(model(batch[0]), batch[1])

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {"loss": self.loss(model, batch).item()}


class Paragraphs(Task):
    """A small GPT on the paragraphs of Python's standard library. A batch takes time in proportion to its longest."""

    window = 256
    _gradients = count()

    def model(self) -> nn.Module:
        return Gpt(self.window, width=32, layers=1, heads=2)

    def data(self, split: Split) -> Any:
        paragraphs = [text for text in Bytes().text(split).split(b"\n\n") if 8 < len(text) <= self.window]
        return paragraphs if split == Split.TRAIN else paragraphs[:: len(paragraphs) // 24]

    def collate(self, samples: Any) -> Any:
        padded = pad_sequence([torch.tensor(list(text)) for text in samples], batch_first=True)
        return padded[:, :-1], padded[:, 1:]

    def loss(self, model: nn.Module, batch: Any) -> Weighted:
        inputs, targets = batch
        if model.training:
            time.sleep(S_PER_POSITION * inputs.shape[1])
        if model.training and STALL in os.environ and next(self._gradients) == STALL_AFTER:
            with suppress(FileNotFoundError):
                Path(os.environ[STALL]).unlink()
                time.sleep(STALL_S)
        return Weighted(cross_entropy(model(inputs).transpose(1, 2), targets, ignore_index=0), targets.count_nonzero())

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        return {"loss": self.loss(model, batch)}
