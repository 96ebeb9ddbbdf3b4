"""The backend shared by DDP and FSDP, which use a torch optimizer on the module's own parameters."""

from __future__ import annotations

from contextlib import AbstractContextManager

import torch
from torch import Tensor, nn

from ripieno.trainers.distributed.parameter_shards import Shards
from ripieno.trainers.distributed.settings import Training
from ripieno.trainers.mixed_precision import autocast
from ripieno.trainers.optimizing.optimizers import step_once


class TorchBackend:
    """An `Engine` for DDP and FSDP."""

    def __init__(self, model: nn.Module, shards: Shards, training: Training, device: torch.device) -> None:
        self.model, self.shards = model, shards
        self._training, self._device = training, device
        self._trained = [parameter for group in shards.optimizer.param_groups for parameter in group["params"]]

    def pass_context(self) -> AbstractContextManager[object]:
        return autocast(self._training.precision, self._device)

    def backward(self, loss: Tensor) -> None:
        torch.autograd.backward(loss)

    def step(self, divisor: float = 1.0) -> None:
        for parameter in self._trained if divisor != 1 else ():
            if parameter.grad is not None:
                parameter.grad.div_(divisor)
        self._training.prepare_step(self._trained)
        step_once(self.shards.optimizer)
        self.shards.optimizer.zero_grad()
