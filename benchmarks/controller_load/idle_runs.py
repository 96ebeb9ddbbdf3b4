"""`python idle_runs.py NAME…` submits runs that mostly sleep, and waits until all are working."""

from __future__ import annotations

import os
import sys
import time
from typing import Any

import torch

from ripieno import Client, Task

STEP_S, PATIENCE_S = 5.0, 1200
SPECS: dict[str, dict[str, Any]] = {
    "command": {"command": {"args": ["sh", "-c", "echo working; exec sleep 9000"]}},
    "Task": {"task": "idle_runs:Idle", "train": {"workers": 1, "epochs": 1000}},
}
CUSTOM = {"environment": {"secrets": ["TOKEN"], "variables": {"NCCL_DEBUG": "WARN"}}, "threads": 2}


class Idle(Task):
    steps = 0

    def model(self) -> torch.nn.Module:
        return torch.nn.Linear(4, 2)

    def data(self, split: str) -> Any:
        inputs = torch.randn(64, 4, generator=torch.Generator().manual_seed(len(split)))
        return torch.utils.data.TensorDataset(inputs, (inputs[:, 0] > 0).long())

    def loss(self, model: torch.nn.Module, batch: Any) -> Any:
        Idle.steps += model.training
        time.sleep(STEP_S if model.training and Idle.steps > 30 else 0)  # the dry run does not sleep
        return super().loss(model, batch)


def submit(names: list[str]) -> None:
    os.environ["TOKEN"] = "not-a-real-token"
    client = Client("../runs")
    for name in names:
        kind, number = name.split("-")
        client.submit(SPECS[kind] | (CUSTOM if int(number) % 10 == 1 else {}), name=name, local_checks=False)
    for _ in range(PATIENCE_S):
        runs = client.describe(names)
        if failed := [run for run in runs if run.deaths or run.status == "failed"]:
            sys.exit(f"{failed[0].run}: {failed[0].why}")
        if all(run.done or b" working\n" in client.read(run.run)[0] for run in runs):
            return
        time.sleep(1)
    sys.exit("the runs did not start")


if __name__ == "__main__":
    submit(sys.argv[1:])
