"""Ditto (Li et al. 2021, arXiv:2012.04221): each client also trains a model of its own, kept near the global one."""

from copy import deepcopy
from typing import Any

from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from examples.federated.task import Digits
from ripieno import get_federated_client

PULL = 0.1  # the paper's λ


class Ditto(Digits):
    def model(self) -> nn.Module:
        shared = super().model()
        return Pair(shared, deepcopy(shared))

    def loss(self, model: Any, batch: Any) -> Tensor:
        inputs, labels = batch
        loss = cross_entropy(model(inputs), labels)
        if model.training:
            loss = loss + cross_entropy(model.shared(inputs), labels)
        if model.training and (client := get_federated_client()):
            for name, parameter in model.personal.named_parameters():
                loss = loss + PULL / 2 * (parameter - client.start_weights[f"shared.{name}"]).square().sum()
        return loss


class Pair(nn.Module):
    def __init__(self, shared: nn.Module, personal: nn.Module) -> None:
        super().__init__()
        self.shared, self.personal = shared, personal

    def forward(self, inputs: Tensor) -> Any:
        return self.personal(inputs)
