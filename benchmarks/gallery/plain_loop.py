"""A plain PyTorch loop around a task's model, data and loss."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

from ripieno.trainers import Each, Split, Task, Total, Weighted


def train(task: Task, optimizer: Any, epochs: int, batch_size: int, model: nn.Module | None = None) -> nn.Module:
    """Train `model`, or a new one. `optimizer` builds a torch optimizer from the parameters."""
    torch.manual_seed(0)
    model = model or task.model()
    optim = optimizer(model.parameters())
    data: Any = DataLoader(task.data(Split.TRAIN), batch_size, shuffle=True, collate_fn=task.collate)
    for _ in range(epochs):
        for batch in data:
            optim.zero_grad()
            loss = task.loss(model, batch)
            (loss.mean if isinstance(loss, Weighted) else loss).backward()  # type: ignore[union-attr]
            optim.step()
    return model.eval()


def evaluate(task: Task, model: nn.Module) -> dict[str, float]:
    """Evaluate on all test data in one batch."""
    data: Any = task.data(Split.TEST)
    with torch.no_grad():
        found = task.metrics(model, task.collate([data[number] for number in range(len(data))]))
    metrics = {name: _value(metric) for name, metric in found.items()}
    metrics |= task.summary(metrics)
    return {name: float(metric) for name, metric in metrics.items() if isinstance(metric, float) or metric.dim() == 0}


def _value(metric: Any) -> Any:
    if isinstance(metric, Weighted):
        return float(metric.mean)
    if isinstance(metric, Each):
        return metric.values
    return metric.value if isinstance(metric, Total) else float(metric)
