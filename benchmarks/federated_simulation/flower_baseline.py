"""The federation's ServerApp. As a script, it runs in Flower's simulation engine, with one Ray actor per core."""

from __future__ import annotations

from typing import Any

import flower_app
import model_and_data
from flwr.app import ArrayRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg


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
    first = ArrayRecord(flower_app.build_model().state_dict())
    strategy.start(grid=grid, initial_arrays=first, num_rounds=model_and_data.rounds())


server = ServerApp()
server.main()(main)

if __name__ == "__main__":
    from flwr.simulation import run_simulation

    resources = {"client_resources": {"num_cpus": 1, "num_gpus": 0}, "init_args": {"num_cpus": model_and_data.cores()}}
    run_simulation(server, flower_app.app, model_and_data.CLIENTS, backend_config=resources)
