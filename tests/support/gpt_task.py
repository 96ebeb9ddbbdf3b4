"""A tiny GPT on random bytes, for multi-process workers."""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint
from torch.utils.data import Dataset, TensorDataset

from examples.gpt.task import Bytes, Gpt
from ripieno import Split, Weighted

WINDOW = 8


class Tiny(Bytes):
    """Has a buffer that forward passes change, and a frozen parameter."""

    def model(self) -> nn.Module:
        return StatefulGpt(WINDOW, width=8, layers=2, heads=2)

    def data(self, split: Split) -> Dataset[Any]:
        samples = {Split.TRAIN: 50, Split.VALIDATION: 23, Split.TEST: 7}[split]
        start = torch.arange(samples)[:, None] * 7
        text = (start + torch.arange(WINDOW + 1) * (1 + start % 3)) % 256
        return TensorDataset(text[:, :-1], text[:, 1:])


class ZeroWeights(Tiny):
    """Half of the samples have weight 0, as do some whole batches and micro-batches.

    Its blocks use activation checkpointing.
    """

    def model(self) -> nn.Module:
        model = StatefulGpt(WINDOW, width=8, layers=2, heads=2)
        for block in model.blocks:
            block.forward = partial(checkpoint, block.forward, use_reentrant=False)
        return model

    def loss(self, model: nn.Module, batch: Any) -> Any:
        seen, following = batch
        each = cross_entropy(model(seen).transpose(1, 2), following, reduction="none").mean(1)
        counts = (seen[:, 0] % 2).float()
        return Weighted((each * counts).sum() / counts.sum().clamp(min=1), counts.sum().item())

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        return {"loss": self.loss(model, batch)}


class OnMeta(Tiny):
    """Ranks build it on the meta device, as they do a large model."""

    def __init__(self) -> None:
        if "RANK" in os.environ:
            vars(import_module("ripieno.trainers.models.meta_device_model")).update(REAL_BYTES=0, MIN_META_ELEMENTS=2)


class OutOfMemory(Tiny):
    """Runs out of memory."""

    def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
        raise MemoryError


class KilledRank(Tiny):
    """Rank 1 of the first worker to find the file KILL_ONCE is killed, after KILL_AFTER (0) passes."""

    passes = 0

    def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
        self.passes += 1
        if os.environ.get("RANK") == "1" and self.passes > int(os.environ.get("KILL_AFTER", "0")):
            with suppress(FileNotFoundError):
                Path(os.environ["KILL_ONCE"]).unlink()
                os.kill(os.getpid(), signal.SIGKILL)
        return super().loss(model, batch)


class HangingRank(Tiny):
    """Rank 1 hangs in its third work item."""

    asked = 0

    def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
        self.asked += 1
        if os.environ.get("RANK") == "1" and self.asked == 5:
            time.sleep(1000)
        return super().loss(model, batch)


class HangingAfterOvertaking(HangingRank):
    """Before the hang, a small collective finishes ahead of a large one that started earlier."""

    def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
        if self.asked == 4:
            large = torch.distributed.all_reduce(torch.ones(10_000_000), async_op=True)
            torch.distributed.all_reduce(torch.ones(1))
            large.wait()
        return super().loss(model, batch)


class HangingUnderNccl(Tiny):
    """Like `HangingRank`, but rank 0 waits as under NCCL: in its own code, after an asynchronous collective."""

    asked = 0

    def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
        self.asked += 1
        if self.asked == 5:
            pending = os.environ["RANK"] == "0" and torch.distributed.all_reduce(torch.ones(1), async_op=True)
            time.sleep(1000)
            del pending
        return super().loss(model, batch)


class StatefulGpt(Gpt):
    passes: torch.Tensor

    def __init__(self, window: int, width: int, layers: int, heads: int) -> None:
        super().__init__(window, width, layers, heads)
        self.register_buffer("passes", torch.zeros(()))
        self.places.requires_grad_(False)

    def forward(self, seen: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.passes += 1
        return super().forward(seen)
