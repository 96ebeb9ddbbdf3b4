"""Preloaded by the fork server: the imports that PyTorch would otherwise repeat in each rank."""

import torch

import tests.scripts.differential.scripts.script
import tests.support.forked_command  # noqa: F401

_layer = torch.nn.Linear(1, 1)
torch.compile(lambda inputs: _layer(inputs).tanh(), backend="eager")(torch.ones(1))
torch.optim.SGD(_layer.parameters()).step()
