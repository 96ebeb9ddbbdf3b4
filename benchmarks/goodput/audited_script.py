"""A loop with a large data set in memory, which notes the time that the audit of each save takes."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset

from ripieno.distributed import balance, register_state
from ripieno.orchestrator.scripts.checkpointing.autosave import find_autosave

STEPS = 6
IMAGE_BYTES = 3 * 224 * 224
TOKENS = 512
ROW_BYTES = 8 * TOKENS + 300
LAYOUTS = ("one tensor", "a list of images", "a list of token dicts")


class Rows(Dataset[Any]):
    def __init__(self, layout: str, size_bytes: int) -> None:
        self.rows: Any
        if layout == LAYOUTS[0]:
            self.rows = torch.ones(size_bytes // IMAGE_BYTES, IMAGE_BYTES, dtype=torch.uint8)
        elif layout == LAYOUTS[1]:
            self.rows = [(np.ones(IMAGE_BYTES, np.uint8), 0) for _ in range(size_bytes // IMAGE_BYTES)]
        else:
            self.rows = [{"input_ids": [1] * TOKENS, "label": 0} for _ in range(size_bytes // ROW_BYTES)]

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> Any:
        return torch.ones(1)


def train(layout: str, size_bytes: int) -> None:
    loader = DataLoader(Rows(layout, size_bytes), batch_size=8)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = register_state(model, optimizer, spent_s=[])
    autosave = find_autosave()
    assert autosave is not None
    for _ in run.epochs(1):
        for step in balance(loader, model):
            run.spent_s.append(autosave.audit.spent_s)
            for batch in step:
                (model(batch).mean() * step.weight).backward()
            optimizer.step()
            optimizer.zero_grad()
            if step.index == STEPS - 1:
                break
    saves = max(int(path.name[:8]) for path in Path().glob("runs/*/autosave/*-step-*"))
    Path("notes.json").write_text(json.dumps([saves, run.spent_s]))


if __name__ == "__main__":
    train(sys.argv[1], int(sys.argv[2]))
