"""Tabular regression: predict diabetes progression from ten features."""

import torch
from sklearn.datasets import load_diabetes
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import Each, Split, Task

SPLITS = {Split.TRAIN: slice(0, 280), Split.VALIDATION: slice(280, 360), Split.TEST: slice(360, None)}


class Diabetes(Task):
    def model(self, width: int = 64, dropout: float = 0.2):
        return nn.Sequential(nn.Linear(10, width), nn.ReLU(), nn.Dropout(dropout), nn.Linear(width, 1))

    def data(self, split: Split):
        features, targets = (
            torch.tensor(array, dtype=torch.float32)[SPLITS[split]] for array in load_diabetes(return_X_y=True)
        )
        return TensorDataset(features * 20, (targets[:, None] - 150) / 77)

    def loss(self, model, batch):
        return (model(batch[0]) - batch[1]).square().mean()

    def metrics(self, model, batch):
        return {"loss": self.loss(model, batch).item(), "progress": Each(batch[1])}

    def summary(self, metrics):
        return {"r2": 1 - metrics["loss"] / metrics["progress"].var(correction=0).item()}
