"""Flower clients that move one number toward the mean of their data, which each process divides only once."""

import os
from pathlib import Path

import numpy as np
from flwr.app import MetricRecord
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp

parts = []


class Client(NumPyClient):
    def __init__(self, context):
        self.settings = context.run_config
        self.records = context.state
        self.number = context.node_config["partition-id"]
        if not parts:
            parts.extend(
                np.array_split(np.arange(9.0, 21) * self.settings["scale"], context.node_config["num-partitions"])
            )
        self.values = parts[self.number]
        self.file = Path(self.settings["state-folder"], f"{self.number}.txt")

    def get_parameters(self, config):
        return [np.zeros(1)]

    def count_fits(self):
        if self.settings["state-folder"]:
            return len(self.file.read_text()) if self.file.exists() else 0
        return self.records.get("fits", {}).get("count", 0)

    def fit(self, parameters, config):
        fault = self.settings["fault"]
        if fault == "all fail" or (fault == "most fail" and self.number):
            raise OSError("the disk is gone")
        if fault == "crash" and self.count_fits() == 2:
            os._exit(7)
        self.records["fits"] = MetricRecord({"count": self.count_fits() + 1})
        if self.settings["state-folder"]:
            self.file.parent.mkdir(exist_ok=True)
            self.file.write_text("x" * self.records["fits"]["count"])
        noise = np.random.default_rng().random() if fault == "unseeded" else 0
        step = config.get("step", 1) * (self.values.mean() - parameters[0])
        return [parameters[0] + step + noise], len(self.values), {}

    def evaluate(self, parameters, config):
        return 1.0, len(self.values), {"acc": float(parameters[0][0]), "fits": self.count_fits()}


app = ClientApp(lambda context: Client(context).to_client())
