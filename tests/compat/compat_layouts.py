"""The tasks of the runs whose tensors or privacy a resume must convert. Every release imports it."""

import torch
from compat_task import Tiny
from torch import nn


class Normalized(Tiny):
    def model(self):
        return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))


class Attention(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.embedding = nn.Linear(2, width)
        self.attention = nn.MultiheadAttention(width, 2, batch_first=True)
        self.head = nn.Linear(width, 3)

    def forward(self, inputs):
        tokens = self.embedding(inputs.view(-1, 3, 2))
        return self.head((tokens + self.attention(tokens, tokens, tokens)[0])[:, 0])


class Attending(Tiny):
    def model(self, width=8):
        return Attention(width)


class Grouped(Tiny):
    """Its architectures divide one convolution into different numbers of groups."""

    def model(self, groups=2):
        layers = nn.Linear(6, 8), nn.Unflatten(1, (8, 1)), nn.Conv1d(8, 8, 1, groups=groups), nn.Flatten()
        return nn.Sequential(*layers, nn.Linear(8, 3))


class Large(Tiny):
    """It has more than 2^20 training samples."""

    def data(self, split):
        inputs, labels = super().data(split).tensors
        count = 4400 if len(labels) > 100 else 1
        return torch.utils.data.TensorDataset(inputs.repeat(count, 1), labels.repeat(count))
