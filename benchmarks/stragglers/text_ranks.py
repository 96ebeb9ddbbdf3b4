"""One rank that fine-tunes the pretrained DistilGPT-2 for an epoch in each of four ways, on the same paragraphs."""

from __future__ import annotations

import random
import re
import time
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, DistributedSampler
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.trainer_pt_utils import DistributedLengthGroupedSampler

from benchmarks.stragglers.training_loops import run_rank, train_balanced, train_unbalanced

MODEL = "distilbert/distilgpt2"
BATCH_SIZE = 2
ACCUMULATE = 4
MIN_TOKENS = 8
MAX_TOKENS = 128
IGNORED = -100
SCRIPTS = ("unbalanced", "balance", "balance, split=2", "length grouping")


def measure_scripts(steps: int, seed: int) -> list[dict[str, Any]]:
    ranks = dist.get_world_size()
    samples = _load_paragraphs(steps * ranks * ACCUMULATE * BATCH_SIZE, seed)
    lengths = [len(sample) for sample in samples]
    model = DistributedDataParallel(AutoModelForCausalLM.from_pretrained(MODEL).train())
    optimizer = torch.optim.SGD(model.parameters(), 1e-4)
    local_passes: list[tuple[int, float]] = []  # the padded tokens and seconds of those that do not communicate

    def run_pass(labels: torch.Tensor, weight: float) -> None:
        start_s = time.perf_counter()
        loss = model(input_ids=labels.clamp(min=0), attention_mask=labels != IGNORED, labels=labels).loss
        (loss * weight).backward()
        if not model.require_backward_grad_sync:
            local_passes.append((labels.numel(), time.perf_counter() - start_s))

    for _ in range(2):  # DDP rebuilds its buckets in the second pass
        run_pass(_pad(samples[:1]), 0.0)
    optimizer.zero_grad()
    rows: list[dict[str, Any]] = []
    for script in SCRIPTS:
        sampler: Any = DistributedSampler(samples, seed=seed)
        if script == "length grouping":  # with the group size that Trainer uses
            sampler = DistributedLengthGroupedSampler(BATCH_SIZE * ACCUMULATE, lengths=lengths, seed=seed)
        loader = DataLoader(samples, BATCH_SIZE, sampler=sampler, collate_fn=_pad)
        loop = train_unbalanced(loader, model, ACCUMULATE, run_pass)
        if script.startswith("balance"):
            options = {"split": 2, "tokens": [length - 1 for length in lengths]} if "split" in script else {}
            loop = train_balanced(loader, model, ACCUMULATE, run_pass, cost=lengths, **options)
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        dist.barrier()
        start_s = time.perf_counter()
        for _ in loop:
            optimizer.step()
            optimizer.zero_grad()
        rate = sum(lengths) / (time.perf_counter() - start_s)
        if not rows:
            limit = ranks * sum(tokens for tokens, _ in local_passes) / sum(time_s for _, time_s in local_passes)
        row = {"script": script, "ranks": ranks, "tokens/s": rate, "of the limit": rate / limit}
        rows.append(row | {"peak memory, MB": _find_peak_bytes() / 1e6})
    for row in rows:
        row["over unbalanced"] = row["tokens/s"] / rows[0]["tokens/s"]
        row["memory over unbalanced"] = row["peak memory, MB"] / rows[0]["peak memory, MB"]
    return rows


def _load_paragraphs(count: int, seed: int) -> Any:
    paragraphs = sorted({" ".join(part.split()) for text in topics.values() for part in text.split("\n\n")})
    encoded = AutoTokenizer.from_pretrained(MODEL)(paragraphs, truncation=True, max_length=MAX_TOKENS)["input_ids"]
    return random.Random(seed).sample([torch.tensor(ids) for ids in encoded if len(ids) >= MIN_TOKENS], count)


def _pad(samples: list[torch.Tensor]) -> torch.Tensor:
    return pad_sequence(samples, batch_first=True, padding_value=IGNORED)


def _find_peak_bytes() -> int:
    """Return the largest peak of any rank's resident memory."""
    peak = torch.tensor(int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]) * 1024)
    dist.all_reduce(peak, dist.ReduceOp.MAX)
    return int(peak)


if __name__ == "__main__":
    run_rank(measure_scripts)
