"""The federation in Flower's simulation engine, with one Ray actor per core."""

from __future__ import annotations

from typing import Any

import model_and_data
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation
from torch.nn.functional import cross_entropy


def train(message: Any, context: Any) -> Any:
    torch.set_num_threads(1)
    images, labels = model_and_data.data()
    model = model_and_data.model(model_and_data.model_name())
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    optimizer = torch.optim.SGD(model.parameters(), lr=model_and_data.LEARNING_RATE)
    order = int(context.node_config["partition-id"]) * model_and_data.SAMPLES + torch.randperm(model_and_data.SAMPLES)
    for batch in order.split(model_and_data.BATCH):
        optimizer.zero_grad()
        cross_entropy(model(images[batch]), labels[batch]).backward()
        optimizer.step()
    metrics = MetricRecord({"num-examples": model_and_data.SAMPLES})
    content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics})
    return Message(content=content, reply_to=message)


def main(grid: Any, context: Any) -> None:
    part = model_and_data.clients_per_round() / model_and_data.CLIENTS
    strategy = FedAvg(fraction_train=part, fraction_evaluate=0.0, min_available_nodes=model_and_data.CLIENTS)
    aggregate = strategy.aggregate_train

    def aggregate_and_log(number: int, replies: Any) -> Any:
        replies = list(replies)
        if failed := [reply.error for reply in replies if reply.has_error()]:
            raise RuntimeError(f"{len(failed)} of {len(replies)} clients failed: {failed[0]}")
        result = aggregate(number, replies)
        print(f'{{"round": {number}}}', flush=True)
        return result

    strategy.aggregate_train = aggregate_and_log
    first = ArrayRecord(model_and_data.model(model_and_data.model_name()).state_dict())
    strategy.start(grid=grid, initial_arrays=first, num_rounds=model_and_data.rounds())


if __name__ == "__main__":
    client, server = ClientApp(), ServerApp()
    client.train()(train)
    server.main()(main)
    resources = {"client_resources": {"num_cpus": 1, "num_gpus": 0}, "init_args": {"num_cpus": model_and_data.cores()}}
    run_simulation(server, client, model_and_data.CLIENTS, backend_config=resources)
