"""Tasks that train their own federated clients."""

import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset, default_collate

import ripieno
from tests.support.digits_task import Digits


class OneStep(Digits):
    def fit_client(self, model, data):
        inputs, targets = default_collate([*data])
        loss = cross_entropy(model(inputs), targets)
        loss.backward()
        torch.optim.SGD(model.parameters(), lr=0.5).step()
        state = ripieno.get_federated_client().state
        state["visits"] = state.get("visits", torch.tensor(0)) + 1
        return model.state_dict(), len(data), {"loss": loss, "visits": state["visits"]}


class Broken(Digits):
    def data(self, split):
        return TensorDataset(torch.empty(0))

    def fit_client(self, model, data):
        raise OSError("no such file")


class Namesake(Digits):
    def fit_client(self, number):
        raise AssertionError
