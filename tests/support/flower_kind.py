"""A Flower app on the table of `raw_input_tasks`, and a task that gives its server a model and data."""

import torch
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp

from ripieno import Split
from ripieno.flower import FlowerTask
from tests.support.raw_input_tasks import Table


class Client(NumPyClient):
    def __init__(self, number):
        self.model, self.rows = Table().model(), torch.arange(number, 24, 2)

    def get_parameters(self, config):
        return [tensor.numpy() for tensor in self.model.state_dict().values()]

    def fit(self, parameters, config):
        self.model.load_state_dict(dict(zip(self.model.state_dict(), map(torch.tensor, parameters), strict=True)))
        Table().loss(self.model, Table().data(Split.TRAIN).batch_of(self.rows)).backward()
        torch.optim.SGD(self.model.parameters(), lr=0.5).step()
        return self.get_parameters(config), len(self.rows), {}


app = ClientApp(lambda context: Client(context.node_config["partition-id"]).to_client())


class Flower(FlowerTask):
    app = app

    def model(self):
        return Table().model()

    def data(self, split):
        return Table().data(split)
