"""A Flower server whose strategy has state: it adds the number of rounds that it has seen to the mean."""

from pathlib import Path

from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg


class Drifting(FedAvg):
    seen = 0

    def aggregate_fit(self, server_round, results, failures):
        if server_round == 3 and Path("broken").exists():
            raise ZeroDivisionError("no quorum today")
        mean, metrics = super().aggregate_fit(server_round, results, failures)
        self.seen += 1
        return mean and ndarrays_to_parameters([parameters_to_ndarrays(mean)[0] + self.seen]), metrics


def server_fn(context):
    strategy = Drifting(
        min_available_clients=context.run_config["min-clients"],
        on_fit_config_fn=lambda _: {"step": 0.5},
        evaluate_fn=lambda _, arrays, config: (0.0, {"weight": arrays[0][0]}),
        evaluate_metrics_aggregation_fn=lambda results: {"fits": min(metrics["fits"] for _, metrics in results)},
    )
    return ServerAppComponents(strategy=strategy, config=ServerConfig(context.run_config["rounds"]))


app = ServerApp(server_fn=server_fn)
