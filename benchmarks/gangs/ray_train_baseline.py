"""The plain loop under Ray Train: python -m benchmarks.gangs.ray_train_baseline ENGINE STEPS MODEL FILE"""

from __future__ import annotations

import json
import os
import sys
import tempfile
from pathlib import Path
from typing import Any

os.environ["RAY_TRAIN_V2_ENABLED"] = "1"

import ray
from ray.train import RunConfig, ScalingConfig
from ray.train.torch import TorchConfig, TorchTrainer

from benchmarks.gangs.settings import PROCESSES


def loop(settings: dict[str, Any]) -> None:
    from benchmarks.gangs.plain_loop import train

    train(settings["engine"], settings["steps"], settings["model"], Path(settings["file"]))


if __name__ == "__main__":
    engine, steps, model, file = sys.argv[1:]
    kept = {name: os.environ[name] for name in ("PYTHONPATH", "OMP_NUM_THREADS", "DS_ACCELERATOR")}
    ray.init(log_to_driver=False, runtime_env={"env_vars": kept}, num_cpus=PROCESSES, include_dashboard=False)
    with tempfile.TemporaryDirectory(prefix="gangs-") as folder:
        TorchTrainer(
            loop,
            train_loop_config={"engine": engine, "steps": int(steps), "model": json.loads(model), "file": file},
            torch_config=TorchConfig(backend="gloo"),
            scaling_config=ScalingConfig(num_workers=PROCESSES, resources_per_worker={"CPU": 1}),
            run_config=RunConfig(name="gangs", storage_path=folder),
        ).fit()
