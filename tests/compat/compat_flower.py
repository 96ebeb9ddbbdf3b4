"""The stored runs' Flower app. Its clients draw random numbers, and count their rounds in their state."""

import time
from pathlib import Path

import numpy as np
from flwr.app import Context, MetricRecord
from flwr.client import Client, NumPyClient
from flwr.clientapp import ClientApp
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.serverapp import ServerApp


class MeanEstimator(NumPyClient):
    def __init__(self, context: Context) -> None:
        self.records = context.state
        self.target = context.node_config["partition-id"]

    def count_visits(self) -> int:
        return self.records.get("visits", {}).get("count", 0)

    def get_parameters(self, config: dict) -> list:
        return [np.zeros(4, np.float32)]

    def fit(self, parameters: list, config: dict) -> tuple:
        self.records["visits"] = MetricRecord({"count": self.count_visits() + 1})
        sample = self.target + np.random.rand(4).astype(np.float32)
        estimate = parameters[0] + (sample - parameters[0]) / self.count_visits()
        return [estimate], 10 + self.target, {}

    def evaluate(self, parameters: list, config: dict) -> tuple:
        return float(np.abs(parameters[0] - self.target).mean()), 10, {"visits": self.count_visits()}


def client_fn(context: Context) -> Client:
    return MeanEstimator(context).to_client()


def evaluate(server_round: int, arrays: list, config: dict) -> tuple:
    """While the file `pace` exists, the rounds after the second are slow."""
    if server_round > 2 and Path("pace").exists():
        Path("reached").touch()
        time.sleep(3)
    return float(arrays[0].mean()), {}


def server_fn(context: Context) -> ServerAppComponents:
    return ServerAppComponents(strategy=FedAvg(evaluate_fn=evaluate), config=ServerConfig(num_rounds=6))


app = ClientApp(client_fn)
server = ServerApp(server_fn=server_fn)
