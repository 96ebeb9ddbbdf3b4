"""Users' programs, which need only what the previous release has: `python programs.py NAME` writes result.json."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import ripieno
from ripieno.data import digits

SPECS: Mapping[str, Mapping[str, Any]] = {
    "train": {"workers": 2, "quorum": "full", "epochs": 30},
    "federate": {"workers": 2, "clients": 20, "rounds": 30, "aggregation": "fedavg"},
    "search": {
        "workers": 2,
        "method": "random",
        "trials": 60,
        "epochs": 2,
        "space": {"optimizer.lr": {"log": [0.01, 0.3]}},
    },
}


class Digits(ripieno.Task):
    def model(self, width: int = 128) -> nn.Module:
        layers = [nn.Linear(64, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 10)]
        return nn.Sequential(nn.Flatten(), *layers)

    def data(self, split: ripieno.Split) -> Any:
        return digits(split)


def time_spec(verb: str) -> float:
    """Return the seconds of a whole run without MLflow, including the start of Ray."""
    start_s = time.perf_counter()
    ripieno.run({"task": "programs:Digits", verb: SPECS[verb], "tracking": {"enabled": False}})
    return time.perf_counter() - start_s


def time_balanced_loop() -> float:
    """Return the seconds of a loop on two ranks of torchrun, without their start."""
    from ripieno.distributed import balance

    dist.init_process_group("gloo")
    data = digits(ripieno.Split.TRAIN)
    loader = DataLoader(data, 16, sampler=DistributedSampler(data))
    model = nn.parallel.DistributedDataParallel(Digits().model(1024))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    start_s = time.perf_counter()
    for _ in range(10):
        for step in balance(loader, model, accumulate=4):
            for inputs, labels in step:
                (nn.functional.cross_entropy(model(inputs), labels) * step.weight).backward()
            optimizer.step()
            optimizer.zero_grad()
    dist.barrier()
    took_s = time.perf_counter() - start_s
    dist.destroy_process_group()
    return took_s


if __name__ == "__main__":
    seconds = time_balanced_loop() if sys.argv[1] == "balance" else time_spec(sys.argv[1])
    if os.environ.get("RANK", "0") == "0":
        Path("result.json").write_text(json.dumps({"seconds": seconds, "package": ripieno.__file__}))
