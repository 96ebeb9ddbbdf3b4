"""A Task that fits the slope of a line."""

import traceback

import torch
from settings import FACTOR
from work import work

from ripieno import Task


class Line(Task):
    def model(self, run="", batch_s=0):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        model.run = run
        model.batch_s = batch_s
        return model

    def data(self, split):
        inputs = torch.arange(1, 65).reshape(-1, 1) / 64
        return torch.utils.data.TensorDataset(inputs, FACTOR * inputs)

    def loss(self, model, batch):
        is_dry_run = any("dry_run" in frame.f_code.co_filename for frame, _ in traceback.walk_stack(None))
        if model.training:
            work(model.run, 0 if is_dry_run else model.batch_s)
        return torch.nn.functional.mse_loss(model(batch[0]), batch[1])

    def metrics(self, model, batch):
        return {"loss": torch.nn.functional.mse_loss(model(batch[0]), batch[1])}
