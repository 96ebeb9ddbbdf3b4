"""A Flower app with a NumPyClient, which knows nothing of Ripieno."""

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from torch import nn
from torch.nn.functional import cross_entropy


def build_net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8, bias=False), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))


def load(seed):
    inputs = torch.randn(40 + 20 * (seed % 10), 6, generator=torch.Generator().manual_seed(seed))
    return inputs, inputs[:, :3].argmax(1)


def configure_fit(server_round):
    return {"lr": 0.2 / server_round, "server-round": server_round}


def train(net, context, config):
    """Train with a rate and a momentum that depend on each kind of record in the state."""
    state, settings = context.state, context.run_config
    visits = state["visits"]["count"] if "visits" in state else 0
    optimizer = torch.optim.SGD(net.parameters(), config["lr"], momentum=settings["optimizer.momentum"])
    if visits:
        optimizer.param_groups[0]["lr"] *= 1 + len(state["notes"]["text"]) / 10
        for parameter, momentum in zip(net.parameters(), state["momentum"].to_numpy_ndarrays(), strict=True):
            optimizer.state[parameter]["momentum_buffer"] = torch.tensor(momentum)
    inputs, targets = load(context.node_config["partition-id"] + 10 * context.node_config["num-partitions"])
    for _ in range(settings["local-epochs"]):
        for batch, labels in zip(inputs.split(20), targets.split(20), strict=True):
            optimizer.zero_grad()
            loss = cross_entropy(net(batch), labels)
            loss.backward()
            optimizer.step()
    state["visits"] = MetricRecord({"count": visits + 1, "loss": np.float64(loss.item())})
    state["notes"] = ConfigRecord({"text": b"x" * visits})
    state["momentum"] = ArrayRecord([optimizer.state[p]["momentum_buffer"].numpy() for p in net.parameters()])
    return len(inputs), {"loss": loss.item(), "visits": visits + 1}


def evaluate(net, context, config):
    inputs, targets = load(100 + context.node_config["partition-id"])
    with torch.no_grad():
        outputs = net.eval()(inputs)
    accuracy = (outputs.argmax(1) == targets).double().mean().item()
    metrics = {"accuracy": accuracy * config.get("scale", 1), "visits": context.state.get("visits", {}).get("count", 0)}
    return cross_entropy(outputs, targets).item(), len(inputs), metrics


class Client(NumPyClient):
    def __init__(self, context):
        self.node = context
        self.net = build_net()

    def get_parameters(self, config):
        return [tensor.numpy() for tensor in self.net.state_dict().values()]

    def set_parameters(self, arrays):
        self.net.load_state_dict(dict(zip(self.net.state_dict(), map(torch.tensor, arrays), strict=True)))

    def fit(self, parameters, config):
        self.set_parameters(parameters)
        examples, metrics = train(self.net, self.node, config)
        arrays = self.get_parameters({})
        match self.node.run_config["fault"] if self.node.node_config["partition-id"] >= 2 else "":
            case "raises":
                raise OSError("the disk is gone")
            case "shape":
                arrays[0] = arrays[0].T
            case "count":
                arrays.pop()
            case "zero":
                examples = 0
            case "nan":
                arrays[0] = arrays[0] * np.nan
        return arrays, examples, {**metrics, "host": "text is not averaged"}

    def evaluate(self, parameters, config):
        self.set_parameters(parameters)
        if self.node.run_config["fault"] == "state":
            self.node.state["evaluated"] = MetricRecord({"times": 1})
        return evaluate(self.net, self.node, config)


def client_fn(context):
    return Client(context).to_client()


app = ClientApp(client_fn)
