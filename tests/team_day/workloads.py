"""The kinds of runs. Each has a spec, and a result that is known from a closed form or a plain loop."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from safetensors.numpy import load_file

from ripieno import SearchResult

BATCH_S = 3
TRIAL_S = 8
LR = 0.002  # far from convergence, so that one lost or repeated step changes the result
ONE_GPU = {"per_worker": {"gpu": 1}}


class Workload(NamedTuple):
    """A spec, its result, and the function that reads the actual result from the run's folder."""

    spec: dict
    expected: list[float]
    read_result: Callable[[Path], list[float]]


def make_command(run, seconds, factor):
    spec = {"command": {"args": ["python", "squares.py", run, str(seconds)], "resumes": True}, "resources": ONE_GPU}
    return Workload(spec, [factor * seconds * (seconds + 1) * (2 * seconds + 1) // 6], read_printed)


def make_script(run, seconds, factor):
    steps = seconds // BATCH_S
    command = {"args": ["python", "own_loop.py", run, str(steps), str(BATCH_S), str(LR)], "workers": 2}
    return Workload({"command": command}, [fit_slope(factor, steps, 0.5)], read_printed)


def make_task(run, seconds, factor):
    steps = seconds // BATCH_S
    train = {
        "workers": 2,
        "min_workers": 2,
        "quorum": "full",
        "gradients_per_round": 2,  # otherwise, the step in which a worker is lost has half the batch
        "model": {"run": run, "batch_s": BATCH_S},
        "batch_size": 32,
        "epochs": steps,
        "evaluate_every": {"epochs": 10},
        "optimizer": {"name": "sgd", "lr": LR, "momentum": 0.5},
    }
    spec = {"task": "line:Line", "train": train, "resources": ONE_GPU}
    return Workload(spec, [fit_slope(factor, steps, 0.5)], read_slope)


def make_federation(run, seconds, factor):
    """FedAvg with one full batch per client is gradient descent on all data."""
    rounds = seconds // (3 * BATCH_S)
    federate = {
        "workers": 1,
        "clients": 3,
        "rounds": rounds,
        "partition": "iid",
        "aggregation": "fedavg",
        "model": {"run": run, "batch_s": BATCH_S},
        "local": {"epochs": 1, "batch_size": 64, "optimizer": {"name": "sgd", "lr": LR, "momentum": 0}},
    }
    spec = {"task": "line:Line", "federate": federate, "resources": ONE_GPU}
    return Workload(spec, [fit_slope(factor, rounds, 0)], read_slope)


def make_search(run, seconds, factor):
    grid = list(range(2 * (seconds // TRIAL_S)))
    search = {
        "objective": "parabola:objective",
        "workers": {"min": 1, "max": 2},
        "method": "grid",
        "metric": "loss",
        "space": {"x": {"choice": grid}, "run": {"choice": [run]}, "trial_s": {"choice": [TRIAL_S]}},
    }
    losses = [factor * (4 * x - 3) ** 2 / 16 for x in grid]
    return Workload({"search": search, "resources": ONE_GPU}, [1, *losses], read_winner_and_losses)


KINDS = {
    "task": make_task,
    "search": make_search,
    "federation": make_federation,
    "command": make_command,
    "script": make_script,
}
MOST_GPUS = {"task": 2, "search": 2, "federation": 1, "command": 1}


def fit_slope(factor, steps, momentum):
    slope = velocity = 0.0
    for _ in range(steps):
        gradient = sum(2 * (slope - factor) * (number / 64) ** 2 for number in range(1, 65)) / 64
        velocity = momentum * velocity + gradient
        slope -= LR * velocity
    return slope


def read_log(folder, offset=0):
    return (folder.parent / "controller" / f"{folder.name}.log").read_bytes()[offset:].decode(errors="replace")


def read_printed(folder):
    """Return the distinct results that the ranks have printed."""
    return sorted({float(text) for text in re.findall(r"result=([\d.]+)", read_log(folder))})


def read_slope(folder):
    return [load_file(folder / "model.safetensors")["weight"].item()]


def read_winner_and_losses(folder):
    result = SearchResult.load(folder.name, state=folder.parent)
    return [result.best_config["x"], *result.trials.sort_by("config.x")["value"].to_pylist()]
