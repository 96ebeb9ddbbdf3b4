"""A Flower project in which every client trains once, and keeps 1 MB in `Context.state`."""

from __future__ import annotations

from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg


def build_arrays() -> Any:
    return ArrayRecord([np.zeros(1)])


def train(message: Any, context: Any) -> Any:
    own = np.random.default_rng(context.node_config["partition-id"]).random(125_000)
    context.state["own"] = ArrayRecord([own])
    content = RecordDict({"arrays": ArrayRecord([own[:1]]), "metrics": MetricRecord({"num-examples": 1})})
    return Message(content=content, reply_to=message)


def evaluate(message: Any, context: Any) -> Any:
    (own,) = context.state["own"].to_numpy_ndarrays()
    metrics = MetricRecord({"num-examples": 1, "state_bytes": own.nbytes})
    return Message(content=RecordDict({"metrics": metrics}), reply_to=message)


def main(grid: Any, context: Any) -> None:
    FedAvg().start(grid=grid, initial_arrays=build_arrays(), num_rounds=1)


client = ClientApp()
client.train()(train)
client.evaluate()(evaluate)
server = ServerApp()
server.main()(main)
