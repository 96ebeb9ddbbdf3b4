"""A quick check that the model can overfit one batch. Run it with `python -m pytest`."""

import torch
from task import MyTask
from torch.utils.data import default_collate

from ripieno import Split


def test_the_model_overfits_one_batch() -> None:
    torch.manual_seed(0)
    task = MyTask()
    model, data = task.model(), task.data(Split.TRAIN)
    batch = default_collate([data[index] for index in range(16)])
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    losses = []
    for _ in range(50):
        optimizer.zero_grad()
        loss = task.loss(model, batch)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert losses[-1] < losses[0] / 2
