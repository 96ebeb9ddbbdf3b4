"""Federated tasks whose right results are known."""

from collections import OrderedDict

import torch
from torch import nn
from torch.utils.data import TensorDataset

from examples.federated.task import Digits
from ripieno import Split, Task, get_federated_client
from ripieno.data import Images


class Skewed(Task):
    """Learns the mean target: 0.8 over the samples, and 0.2 over the five clients."""

    def model(self):
        return nn.Linear(1, 1, bias=False)

    def data(self, split):
        owners = torch.tensor([0] * 64 + [1, 2, 3, 4] * 4)
        data = TensorDataset(torch.ones(80, 1), (owners == 0).float()[:, None])
        data.clients = owners
        return data

    def loss(self, model, batch):
        return nn.functional.mse_loss(model(batch[0]), batch[1])


class ByName(Skewed):
    """Each client's target is its number."""

    def loss(self, model, batch):
        client = get_federated_client()
        return (model(batch[0]) - (int(client.id) if client else 0)).square().mean()


class Diary(Skewed):
    """Each client but the last records the rounds in which it trained."""

    def after_step(self, model, step):
        if (client := get_federated_client()) and client.id != "4":
            before = client.previous_state.get("rounds", torch.zeros(0))
            client.state["rounds"] = torch.cat([before, torch.tensor([client.round])])


class Shifted(Task):
    """Three clients with one labeling rule, whose inputs are shifted by 5 times their number."""

    def model(self):
        return nn.Sequential(OrderedDict(norm=nn.BatchNorm1d(2), head=nn.Linear(2, 2)))

    def data(self, split):
        inputs = torch.randn(900, 2, generator=torch.Generator().manual_seed(list(Split).index(split)))
        owners = torch.arange(900) % 3
        data = TensorDataset(inputs + 5 * owners[:, None], (inputs.sum(1) > 0).long())
        data.clients = owners
        return data


class Hoarding(Skewed):
    """Each client stores 64 KiB, filled with its number."""

    def after_step(self, model, step):
        if client := get_federated_client():
            assert client.state.setdefault("hoard", torch.full((1 << 14,), float(client.id)))[0] == int(client.id)


class OtherProxy(Digits):
    """The validation images are inverted."""

    def data(self, split):
        images = super().data(split)
        return (
            Images(16 - images.pixels, images.labels, images.mean, images.deviation)
            if split is Split.VALIDATION
            else images
        )
