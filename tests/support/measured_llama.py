"""The benchmark's LoRA task, which logs the peak memory of its stand-in GPU in each pass."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch

from benchmarks.peak_memory.llama import Lora

PEAKS = "peaks.jsonl"
"""A file in the working directory. Each line has a pass's kind, its samples, and the peak until the next pass."""


class MeasuredLora(Lora):
    _latest: tuple[str, int] | None = None

    def loss(self, model: Any, batch: Any) -> Any:
        self._begin("training", batch)
        return super().loss(model, batch)

    def metrics(self, model: Any, batch: Any) -> Any:
        self._begin("evaluation", batch)
        return super().metrics(model, batch)

    def _begin(self, kind: str, batch: Any) -> None:
        if batch["input_ids"].is_cpu:
            return
        if self._latest is not None:
            with Path(PEAKS).open("a") as file:
                print(json.dumps([*self._latest, torch.accelerator.max_memory_allocated()]), file=file)
        torch.accelerator.reset_peak_memory_stats()
        self._latest = kind, len(batch["input_ids"])


class UnloadableLora(MeasuredLora):
    """Its weights fit neither in this machine's memory nor in the stand-in's, which is the same."""

    def model(self, **arguments: Any) -> Any:
        if not torch.nn.Linear(4096, 4096).weight.is_meta:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return super().model(**arguments)
