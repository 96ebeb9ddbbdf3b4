"""Node classification: a graph network finds communities from the edges and a few labeled nodes."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import Split, Task

NODES, GROUPS = 600, 4
SPLITS = {Split.TRAIN: slice(0, 60), Split.VALIDATION: slice(60, 300), Split.TEST: slice(300, NODES)}


def links():
    """Return the row-normalized adjacency matrix. Edge probability: 0.1 within a group, 0.01 between groups."""
    group = torch.arange(NODES) % GROUPS
    probability = torch.where(group[:, None] == group, 0.1, 0.01)
    upper = (torch.rand(NODES, NODES, generator=torch.Generator().manual_seed(0)) < probability).float().triu(1)
    adjacency = upper + upper.T + torch.eye(NODES)
    return adjacency / adjacency.sum(1, keepdim=True)


class Convolutions(nn.Module):
    """Two graph convolutions. Source: Kipf and Welling 2017, arXiv:1609.02907, with a mean over neighbors."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.register_buffer("links", links())
        self.known, self.last = nn.Embedding(NODES, width), nn.Linear(width, GROUPS)  # node embeddings, head

    def forward(self, nodes):
        return self.last((self.links @ (self.links @ self.known.weight).relu())[nodes])


class Communities(Task):
    def model(self, width: int = 32):
        return Convolutions(width)

    def data(self, split: Split):
        nodes = torch.arange(NODES)[SPLITS[split]]
        return TensorDataset(nodes, nodes % GROUPS)
