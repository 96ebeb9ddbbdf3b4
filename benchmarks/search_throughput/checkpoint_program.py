"""A Tune script that saves checkpoints: `python checkpoint_program.py LIBRARY MEGABYTES` writes metrics.json."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from resource import RUSAGE_SELF, getrusage
from tempfile import TemporaryDirectory
from threading import Event, Thread

WORKERS, TRIALS, SAVES = 4, 8, 10
SAMPLE_S = 0.1


def count_checkpoints() -> int:
    """Return the most checkpoints that one trial has in the storage, finished or not. Hard links count once."""
    inodes: dict[str, set[int]] = {}
    for parent, _, names in os.walk("."):
        for name in (name for name in names if name.startswith("weights-")):
            with suppress(FileNotFoundError):
                inodes.setdefault(name, set()).add(Path(parent, name).stat().st_ino)
    return max(map(len, inodes.values()), default=0)


def main(library: str, megabytes: int) -> dict[str, float]:
    tune = import_module(f"{library}.tune")
    counts = [0]
    has_ended = Event()

    def objective(config: Mapping[str, int]) -> None:
        began_s = time.time()
        for step in range(SAVES):
            with TemporaryDirectory() as folder:
                with Path(folder, f"weights-{config['trial']}").open("wb") as file:
                    file.writelines([os.urandom(1_000_000)] * megabytes)
                checkpoint = tune.Checkpoint.from_directory(folder) if megabytes else None
                tune.report({"score": step, "began_s": began_s, "ended_s": time.time()}, checkpoint=checkpoint)

    def watch() -> None:
        while not has_ended.wait(SAMPLE_S):
            counts.append(count_checkpoints())

    import_module("ray").init(address="local", num_cpus=WORKERS, include_dashboard=False, log_to_driver=False)
    Thread(target=watch, daemon=True).start()
    keep_one = tune.CheckpointConfig(num_to_keep=1)
    results = tune.Tuner(
        objective,
        param_space={"trial": tune.grid_search(list(range(TRIALS)))},
        tune_config=tune.TuneConfig(metric="score", mode="max", reuse_actors=True),
        run_config=tune.RunConfig(storage_path=str(Path.cwd()), verbose=0, checkpoint_config=keep_one),
    ).fit()
    has_ended.set()
    assert (len(results), results.errors) == (TRIALS, [])
    for result in results if megabytes else ():
        assert Path(result.checkpoint.path, f"weights-{result.config['trial']}").stat().st_size == megabytes * 1e6
    first_s = min(result.metrics["began_s"] for result in results)
    return {
        "trials, s": max(result.metrics["ended_s"] for result in results) - first_s,
        "checkpoints per trial": max(counts),
        "peak, MB": getrusage(RUSAGE_SELF).ru_maxrss * 1024 / 1e6,
    }


if __name__ == "__main__":
    Path("metrics.json").write_text(json.dumps(main(sys.argv[1], int(sys.argv[2]))), encoding="utf-8")
