"""Commands that launch the same training in each system, and their start-up and step times."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.gangs.settings import ANSWERS, BATCH, CLIP_NORM, LEARNING_RATE, LOCAL_STEPS, PROCESSES
from examples.gpt.task import Bytes
from ripieno import Split
from ripieno.orchestrator.engine.core.messages import EventBatch, Result
from ripieno.orchestrator.records.stored_run_reader import read_run

ROOT = Path(__file__).parents[2]
STEPS = LOCAL_STEPS * ANSWERS
TRIES = 3
"""Attempts per command: on a busy machine, Ray's start-up times out after 30 s."""

LAUNCHERS: Mapping[str, Sequence[str]] = {
    "torchrun": ("-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={PROCESSES}", "-m"),
    "deepspeed": ("-m", "deepspeed.launcher.runner", f"--num_gpus={PROCESSES}", "--no_local_rank", "--module"),
}


class Timing(NamedTuple):
    """Seconds to the end of the first LOCAL_STEPS, minus those steps' own time, and the median step time."""

    start_up_s: float
    step_s: float


def time_plain_loop(launcher: str, engine: str, model: Mapping[str, int]) -> Timing:
    """Time the plain loop under one of LAUNCHERS."""
    return _plain([*LAUNCHERS[launcher], "benchmarks.gangs.plain_loop"], engine, model)


def ray_train(engine: str, model: Mapping[str, int]) -> Timing:
    return _plain(["-m", "benchmarks.gangs.ray_train_baseline"], engine, model)


def _plain(command: Sequence[str], engine: str, model: Mapping[str, int]) -> Timing:
    with tempfile.TemporaryDirectory(prefix="gangs-") as folder:
        file = Path(folder) / "took.json"
        argv = [sys.executable, *command, engine, str(STEPS), json.dumps(model), str(file)]
        for _ in range(TRIES):
            started_s = time.time()
            done = subprocess.run(argv, env=make_environment(), check=False, capture_output=True, text=True)
            if file.exists():
                break
        else:
            raise RuntimeError(done.stderr[-2000:])
        first_s, step_s = json.loads(file.read_text())
    return Timing(first_s - started_s - LOCAL_STEPS * step_s, step_s)


def ripieno(engine: str, model: Mapping[str, int]) -> Timing:
    """Time Ripieno. Its steps include moving weights and optimizer state every LOCAL_STEPS."""
    samples = len(Bytes().data(Split.TRAIN))
    with tempfile.TemporaryDirectory(prefix="gangs-", ignore_cleanup_errors=True) as folder:
        spec = {
            "task": "examples.gpt.task:Bytes",
            "train": {
                "workers": 1,
                "trainer": engine,
                "batch_size": BATCH,
                "local_steps": LOCAL_STEPS,
                "optimizer": {"name": "adamw", "lr": LEARNING_RATE},
                "clip_norm": CLIP_NORM,
                "epochs": ANSWERS * LOCAL_STEPS * BATCH / samples,
                "model": dict(model),
            },
            "resources": {"per_worker": {"cpu": PROCESSES}},
            "state": folder,
            "tracking": {"enabled": False},
        }
        file = Path(folder) / "spec.json"
        file.write_text(json.dumps(spec))
        command = [sys.executable, "-m", "ripieno", "run", str(file), "--json"]
        started_s, first_s = time.time(), 0.0
        with subprocess.Popen(command, env=make_environment(), cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            for line in process.stdout:
                if not first_s and line.startswith("{") and json.loads(line).get("event") == "recorded":
                    first_s = time.time()
        assert process.returncode == 0
        (run,) = (path.parent for path in Path(folder).glob("*/journal"))
        step_s = _step_s(run)
    return Timing(first_s - started_s - LOCAL_STEPS * step_s, step_s)


def _step_s(run: Path) -> float:
    _, journal, _, _ = read_run(run)
    batches = [record for record in journal.records() if isinstance(record, EventBatch)]
    results = [event for batch in batches for event in batch.events if isinstance(event, Result)]
    local_results = [result for result in results if "inner" in result.outputs]
    return median(item.computed_s for item in local_results[1:]) / LOCAL_STEPS


def make_environment() -> dict[str, str]:
    overrides = {"PYTHONPATH": f"{ROOT}", "OMP_NUM_THREADS": "1"}
    inherited = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}
    return {**inherited, **overrides, "DS_ACCELERATOR": "cpu", "CUDA_VISIBLE_DEVICES": ""}
