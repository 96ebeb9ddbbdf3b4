"""Tasks with large weights and very little data, so that a trial or a client takes few steps."""

from __future__ import annotations

from pydoc_data.topics import topics
from typing import Any

import torch

from ripieno import Task
from ripieno.huggingface import HuggingFaceTask

WIDTH = 2000
MLP_BYTES = 4 * (WIDTH + 1) * (WIDTH + 2)
DISTILBERT = "distilbert/distilbert-base-uncased"


class Mlp(Task):
    def model(self) -> torch.nn.Module:
        return torch.nn.Sequential(torch.nn.Linear(WIDTH, WIDTH), torch.nn.ReLU(), torch.nn.Linear(WIDTH, 2))

    def data(self, split: str) -> Any:
        inputs = torch.randn(200, WIDTH, generator=torch.Generator().manual_seed(len(split)))
        return torch.utils.data.TensorDataset(inputs, (inputs[:, :20].sum(1) > 0).long())


class Lines(HuggingFaceTask):
    """Tells the lines of two topics in Python's language reference apart."""

    checkpoint = DISTILBERT
    max_length = 12
    training_rows = 100

    def data(self, split: str) -> Any:
        lines = {topic: [*filter(str.strip, topics[topic].splitlines())] for topic in ("types", "debugger")}
        first, count = (0, self.training_rows) if split == "train" else (100 + len(split), 16)
        return [{"text": lines[topic][first + row], "label": topic} for row in range(count // 2) for topic in lines]


class FewLines(Lines):
    training_rows = 8
