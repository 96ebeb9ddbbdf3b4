"""Ten steps with Ray Train, followed by a checkpoint: python ray_train_baseline.py FOLDER

Runs in Ray Train's environment, with its own Ray or on the cluster at RAY_ADDRESS.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

os.environ["RAY_TRAIN_V2_ENABLED"] = "1"

import ray
import torch
from model_and_data import BATCH, LEARNING_RATE, ROUNDS, SAMPLES, WORKERS, data, model
from ray import train
from ray.train import Checkpoint, RunConfig, ScalingConfig
from ray.train.torch import TorchTrainer, prepare_model


def loop(settings: dict[str, Any]) -> None:
    """Train. Rank 0 writes the time of its first completed step to a file."""
    torch.set_num_threads(1)
    rank = train.get_context().get_world_rank()
    pixels, labels = data(SAMPLES)
    torch.manual_seed(0)
    plain = model()
    optimizer = torch.optim.SGD(plain.parameters(), lr=LEARNING_RATE)
    net = prepare_model(plain)
    for step in range(ROUNDS):
        first = (step * WORKERS + rank) * BATCH
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(net(pixels[first : first + BATCH]), labels[first : first + BATCH]).backward()
        optimizer.step()
        if (step, rank) == (0, 0):
            Path(settings["folder"], "first").write_text(str(time.time()))
    if rank:
        train.report({})
        return
    with tempfile.TemporaryDirectory() as directory:
        torch.save(plain.state_dict(), Path(directory) / "model.pt")
        train.report({}, checkpoint=Checkpoint.from_directory(directory))


if __name__ == "__main__":
    folder = sys.argv[1]
    environment = {"env_vars": {"PYTHONPATH": str(Path(__file__).parent), "OMP_NUM_THREADS": "1"}}
    own = {} if "RAY_ADDRESS" in os.environ else {"num_cpus": WORKERS, "include_dashboard": False}
    ray.init(log_to_driver=False, runtime_env=environment, **own)
    TorchTrainer(
        loop,
        train_loop_config={"folder": folder},
        scaling_config=ScalingConfig(num_workers=WORKERS, resources_per_worker={"CPU": 1}),
        run_config=RunConfig(name="peer", storage_path=f"{folder}/store"),
    ).fit()
