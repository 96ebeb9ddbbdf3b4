"""One run of a system on a case, in new processes and an empty folder."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from math import nan
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import yaml

from benchmarks.baseline_environments import ensure_packages
from benchmarks.shared_work.cases import BATCH_SIZE, CLIENTS, CLIENTS_PER_ROUND, DINO, OURS, SHARING_OFF, Case

HERE = Path(__file__).parent
PFL = "pfl==0.6.0"
PFL_PACKAGES = ("--ignore-requires-python", PFL, "multiprocess", "dill", "prv-accountant")
"""pfl-research declares Python 3.12 as its latest, but both sides must have the same interpreter and libraries."""


class Run(NamedTuple):
    """The CPU time of all processes, and the final model's test accuracy. A failed run has its output's end instead."""

    cpu_s: float = nan
    accuracy: float = nan
    failure: str = ""


def run(system: str, case: Case) -> Run:
    is_ours = system in (OURS, SHARING_OFF)
    with TemporaryDirectory(prefix="sw-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        (project := folder / "project").mkdir()
        if is_ours:
            shutil.copy(HERE / "ripieno_task.py", project)
            spec = {**_build_spec(system, case), "task_args": {"case": str(case.write(folder))}}
            (project / "spec.yaml").write_text(yaml.safe_dump(spec), encoding="utf-8")
            arguments = ["ripieno", "run", "spec.yaml"]
        else:
            program = "pfl_baseline" if case.rounds else "optuna_baseline"
            arguments = [f"{__package__}.{program}", str(case.write(folder)), system]
        command = [sys.executable, "-m", f"{__package__}.cpu_time", f"{name}/cpu", sys.executable, "-m", *arguments]
        done = subprocess.run(
            command,
            cwd=project,
            env=_build_environment(folder, needs_pfl=bool(case.rounds) and not is_ours),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        if done.returncode:
            return Run(failure=f"exit code {done.returncode}: {done.stdout[-500:]}")
        (file,) = folder.rglob("outcome.json" if is_ours else "scores.json")
        scores = json.loads(file.read_bytes())
        return Run(float((folder / "cpu").read_bytes()), scores["metrics"]["test_accuracy"] if is_ours else scores)


def _build_environment(folder: Path, *, needs_pfl: bool) -> dict[str, str]:
    paths = [HERE.parents[1], *([ensure_packages("pfl-apart", *PFL_PACKAGES)] if needs_pfl else [])]
    dropped = ("RAY_ADDRESS", "MLFLOW_TRACKING_URI", "PYTHONDONTWRITEBYTECODE")
    return {
        **{name: value for name, value in os.environ.items() if name not in dropped},
        "PYTHONPATH": os.pathsep.join(map(str, paths)),
        "OMP_NUM_THREADS": "1",
        "TOKENIZERS_PARALLELISM": "false",
        "HF_HUB_OFFLINE": "1",
        "TMPDIR": str(folder),  # so that no daemon of another run does this one's work
        "XDG_STATE_HOME": str(folder / "state"),
    }


def _build_spec(system: str, case: Case) -> dict[str, object]:
    section: dict[str, object]
    if case.rounds:
        optimizer = {"name": "sgd", "lr": case.rates[0], "momentum": 0}
        section = {
            "clients": CLIENTS,
            "clients_per_round": CLIENTS_PER_ROUND,
            "rounds": case.rounds,
            "aggregation": "fedavg",
            "evaluate_every": {"rounds": case.rounds},
            "local": {"batch_size": BATCH_SIZE, "optimizer": optimizer},
        }
    else:
        section = {
            "method": "grid",
            "space": {"optimizer.lr": {"choice": case.list_rates()}},
            "epochs": case.epochs,
            "batch_size": BATCH_SIZE,
            "optimizer": {"name": "adamw", "lr": case.rates[0]},
            "confirm": None,
        }
    if system == SHARING_OFF and case.trained == "adapters":
        section["rebatch"] = False
    return {
        "task": f"ripieno_task:{'Images' if case.checkpoint == DINO else 'Texts'}",
        "seed": case.seed,
        "federate" if case.rounds else "search": {"workers": 1, **section},
        **({"cache_frozen": False} if system == SHARING_OFF else {}),
    }
