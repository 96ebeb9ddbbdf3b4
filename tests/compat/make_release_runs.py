"""Make the stored runs of a release. `record_release.py` starts this with that release, and nothing newer, on the path.

Most runs use the release's virtual workers, of which one is slow; those named `ray-*` and the queue use real ones.
A name that ends in `-stopped` was stopped cleanly. One in `-killed` was resumed after that and then copied in the
middle of a round, so that its journal goes on beyond its last snapshot.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ripieno import Client
from ripieno.orchestrator.preflight import check
from ripieno.orchestrator.running import multi_stage_run, run_lifecycle
from ripieno.orchestrator.worker_pools.simulated_pool import Faults
from tests.support.digits_runs import make_virtual_opener

RUNS, KILLED = Path("runs"), Path("killed")

TRAIN = {"workers": 4, "batch_size": 10, "epochs": 4}
LOCAL = {**TRAIN, "local_steps": 3, "epochs": 6}
FEDERATE = {"workers": 4, "clients": 5, "rounds": 4, "local": {"batch_size": 16}, "proxy": {"samples": 30}}
SPACE = {"optimizer.lr": {"choice": [0.02, 0.05, 0.1, 0.2]}, "model.width": {"choice": [4, 8]}}
SEARCH = {"workers": 4, "space": SPACE, "trials": 6, "epochs": 3, "keep": 3}
TUNE = {**SEARCH, "space": {"optimizer.lr": SPACE["optimizer.lr"]}, "method": "random", "trials": 3}
AUTOHAS = {"autohas": {"updates": 4, "candidates": 4, "steps": 2, "validation_samples": 30}}
MERGE = {"workers": 4, "parents": {"count": 3}, "method": ["uniform", "greedy_soup", "ties"]}
TPE = {"workers": 2, "method": {"tpe": {"startup": 3}}, "trials": 16}
COMPRESSION = [{"round": {"step": [0.1, 0.25, 0.5]}, "entropy": {}}, {"prune": {"density": [0.5, 0.8]}}]

INTERRUPTED: dict[str, dict[str, Any]] = {
    "train": {"train": {**TRAIN, "optimizer": {"name": "adamw", "lr": 0.02}, "clip_norm": 1.0}},
    "local-steps": {"train": LOCAL},
    "federate": {"federate": FEDERATE},
    "fedbuff": {"federate": {**FEDERATE, "aggregation": {"fedbuff": {"buffer": 3}}, "rounds": 6}},
    "search": {"search": SEARCH},
    "autohas": {"search": {"workers": 4, "space": SPACE, "method": AUTOHAS}},
    "merge": {"merge": MERGE},
    "overlap": {"train": {**LOCAL, "overlap": True}},
    "frozen": {"train": {**TRAIN, "frozen": ["0.*"], "start": "run:full"}},
    "together": {"federate": {**FEDERATE, "aggregation": "fedavg", "clients": 12, "together": 3}},
    "all-reduce": {"train": {**TRAIN, "exchange": "collective", "optimizer": {"name": "adamw", "lr": 0.02}}},
    "tpe": {"search": {**TPE, "space": {**SPACE, "optimizer.lr": {"log": [0.01, 0.3]}}, "epochs": 1, "keep": 1}},
    "supernet": {"search": {"workers": 2, "space": SPACE, "method": "autohas", "epochs": 3}},
    "compress": {"compress": {"workers": 2, "start": "run:wide", "max_loss": 0.2, "method": COMPRESSION}},
    "predict": {"predict": {"workers": 2, "start": "run:full", "split": "train", "part_size": 20}},
}
FINISHED: dict[str, dict[str, Any]] = {
    **{name: {"train": {**TRAIN, "quorum": name}} for name in ("full", "dbw", "rate", "adasync")},
    "static": {
        "train": {**TRAIN, "quorum": {"static": {"k": 2}}, "late": "interrupt", "micro_batch_size": 5, "average": "ema"}
    },
    "faults": {"train": {**TRAIN, "workers": {"min": 2, "max": 4}, "checkpoints": {"every": {"epochs": 2}}}},
    "scaffold": {
        "federate": {
            **FEDERATE,
            "aggregation": "scaffold",
            "local": {"batch_size": 16, "optimizer": {"name": "sgd", "lr": 0.1}},
        }
    },
    "pbt": {"search": {**TUNE, "method": "pbt", "trials": 4}},
    "bell": {"train": {**LOCAL, "quorum": "bell"}},
    "int8": {"train": {**TRAIN, "compression": "int8"}},
    "wide": {"train": {**TRAIN, "quorum": "full", "model": {"width": 256}}},  # large enough to compress
    "fedavg": {"federate": {**FEDERATE, "aggregation": "fedavg"}},
}
CHAIN = {"train": TRAIN, "then": [{"search": TUNE}, {"merge": {"workers": 2}}, {"federate": FEDERATE}]}


def complete(sections: dict[str, Any], *, tracked: bool = False) -> dict[str, Any]:
    shared = {"task": "compat_task:Tiny", "resources": {"per_worker": {"cpu": 0.25}}, "tracking": {"enabled": tracked}}
    return shared | sections


class Counter:
    """Counts journal entries; at `stop_at` it asks the run to stop, and at `copy_at` it copies the run's folder."""

    def __init__(self, stop_at: int = 0, copy_at: int = 0, run: str = "") -> None:
        self.wakes, self.stop_at, self.copy_at, self.run = 0, stop_at, copy_at, run

    def __call__(self) -> bool:
        return 0 < self.stop_at <= self.wakes

    def notify(self, callback: Callable[[], None]) -> None:
        pass

    def observe(self, wake: object, actions: object) -> None:
        self.wakes += 1
        if self.wakes == self.copy_at:
            shutil.copytree(RUNS / self.run, KILLED / self.run)


def run_virtually() -> None:
    faults = Faults(crash=0.05, aggregator_crash=0.1, duplicate=0.05)

    def start(spec: Any, name: str, counter: Counter, parent: str = "") -> Any:
        pool = make_virtual_opener(faults if name == "faults" else None)
        return run_lifecycle.start(spec, open_pool=pool, name=name, observers=[counter], stop=counter, parent=parent)

    for name, sections in (FINISHED | INTERRUPTED).items():
        spec, whole = check(complete(sections)), Counter()
        assert start(spec, name, whole).outcome == "done", name
        if name in INTERRUPTED:
            assert start(spec, f"{name}-stopped", Counter(whole.wakes // 2)).outcome == "interrupted", name
            killed = Counter(copy_at=max(2, whole.wakes // 5), run=f"{name}-killed")
            start(spec, killed.run, Counter(whole.wakes // 2))
            run_lifecycle.resume(RUNS / killed.run, open_pool=make_virtual_opener(), observers=[killed])
            shutil.rmtree(RUNS / killed.run)
            (KILLED / killed.run).rename(RUNS / killed.run)

    def do_stage(spec: Any, run: str, parent: str) -> Any:
        return start(spec, run, Counter(8 if run == "chain-stopped.2-search" else 0), parent)

    for name in ("chain", "chain-stopped"):
        multi_stage_run.run_chain(check(complete(CHAIN)), do=do_stage, name=name)


def ripieno(*words: str) -> None:
    subprocess.run([sys.executable, "-m", "ripieno", *words], check=True, stdout=subprocess.DEVNULL)


def write_spec(name: str, sections: dict[str, Any], *, tracked: bool = False) -> str:
    Path(f"{name}.json").write_text(json.dumps(complete(sections, tracked=tracked)))
    return f"{name}.json"


def run_on_ray() -> None:
    spec = write_spec("ray-train", {"train": TRAIN, "inject": {"slow": {"worker": 3, "factor": 5}}}, tracked=True)
    ripieno("run", spec, "--name", "ray-train")
    ripieno("run", write_spec("ray-federate", {"federate": FEDERATE}), "--name", "ray-federate")
    ripieno("run", write_spec("ray-all-reduce", INTERRUPTED["all-reduce"]), "--name", "ray-all-reduce")
    search = {**TPE, "objective": "compat_task:bowl", "metric": "loss", "space": {"x": {"log": [0.1, 10]}}}
    Path("function.json").write_text(json.dumps({"search": search, "tracking": {"enabled": False}}))
    ripieno("run", "function.json", "--name", "ray-function")
    ripieno("run", "--name", "ray-command", "--set", "tracking.enabled=false", "--", "echo", "hello")


def fill_queue() -> None:
    """Leave a queue with a run that is done, one that is paused before it began, and one that waits.

    The first run uses up its user's hours, so the others do not start.
    """
    spec, state = write_spec("queued", {"train": {**TRAIN, "workers": 2}}), ["--state", "queue"]
    command = [sys.executable, "-m", "ripieno", "controller", "--local", "--hours", "user=0.00001", *state]
    with subprocess.Popen(command) as controller:
        try:
            while not Path("queue/controller/access.json").exists():
                assert controller.poll() is None
                time.sleep(0.5)
            client = Client("queue")
            client.wait(client.submit(spec, name="done"))
            client.pause(client.submit(spec, name="paused"))
            client.submit(spec, name="waiting")
        finally:
            controller.terminate()


if __name__ == "__main__":
    run_on_ray()  # first, because on a busy machine Ray may fail to start
    run_virtually()
    fill_queue()
