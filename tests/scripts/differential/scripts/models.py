"""A tiny model of tokens, in the variants of the dimension "model"."""

import torch
from torch import nn

from tests.scripts.differential.scripts.data import LENGTH, VOCABULARY

WIDTH = 8


class Net(nn.Module):
    def __init__(self, kind):
        super().__init__()
        torch.manual_seed(0)
        self.dropout = 0.5  # unused, but 0 while Ripieno checks the loss
        self.takes_turns = kind == "heads"
        self.has_unused = kind in ("heads", "unused")
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.trunk = nn.Linear(WIDTH, WIDTH)
        self.norm = nn.BatchNorm1d(LENGTH) if kind == "buffers" else nn.Identity()
        if kind == "dropout":  # not in the dimension, since a batch that moves gets other random numbers
            self.norm = nn.Dropout(0.3)
        self.gates = Gates(nn.Linear(WIDTH, WIDTH) for _ in range(2))
        self.heads = nn.ModuleList(nn.Linear(WIDTH, VOCABULARY) for _ in range(1 + self.has_unused))
        self.register_buffer("offset", torch.rand(WIDTH) if kind in ("buffers", "two_calls") else None)
        if kind == "tied":
            self.heads[0].weight = self.embedding.weight
            self.register_state_dict_post_hook(_copy_tied_weight)
        if kind == "compiled":
            self.gates.compile(backend="eager")

    def forward(self, input_ids, turn):
        hidden = self.norm(self.trunk(self.embedding(input_ids)))
        if self.offset is not None:
            hidden = hidden + self.offset
        return self.heads[int(turn[0]) if self.takes_turns else 0](self.gates(hidden))


class Gates(nn.ModuleList):
    """Has a graph break within its loop."""

    def forward(self, hidden):
        for layer in self:
            hidden = _call_foreign_kernel(layer(hidden))
            hidden = hidden * hidden.sigmoid() + hidden.tanh()
        return hidden


def make_optimizer(model):
    """Return an optimizer and its scheduler. Unlike Adam, SGD shows a gradient's wrong scale."""
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5, weight_decay=0.01)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)


@torch.compiler.disable
def _call_foreign_kernel(hidden):
    return hidden.tanh()


def _copy_tied_weight(module, state, prefix, metadata):
    """Let safetensors, which refuses shared memory, save the model."""
    state[f"{prefix}embedding.weight"] = state[f"{prefix}embedding.weight"].clone()
