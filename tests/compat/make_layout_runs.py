"""Make a release's runs whose tensors or privacy a resume must convert. `record_layouts.py` starts this with it.

Each run is stored as it was in the middle of its work, after a stop and a resume, as if it had then been killed.
"""

import shutil
import sys
from importlib import import_module
from pathlib import Path

RUNS, KILLED = Path("runs"), Path("killed")
SGD = {"name": "sgd", "lr": 0.1}
FEDERATE = {
    "workers": 2,
    "clients": 6,
    "rounds": 8,
    "aggregation": "fedavg",
    "local": {"batch_size": 20, "optimizer": SGD},
}
SAMPLED = {**FEDERATE, "clients": 24, "clients_per_round": 20}
TRAIN = {"workers": 2, "quorum": "full", "batch_size": 8, "epochs": 4, "optimizer": {"name": "adamw", "lr": 0.02}}
SHORT_RUNS = {"autohas": {"weights": "kept", "updates": 12, "candidates": 2, "steps": 2, "confident": 1.0}}
WIDTHS = {"workers": 2, "space": {"model.width": {"choice": [4, 8]}}, "epochs": 3, "method": "autohas"}
SHORT = {**WIDTHS, "epochs": 1, "method": SHORT_RUNS}
PRIVACY = {"noise_multiplier": 1.0, "clip_norm": 0.1}
PRIVATE = {
    "private-clients": ("Tiny", {"federate": {**SAMPLED, "privacy": PRIVACY}}),
    "private-samples": ("Tiny", {"federate": {**FEDERATE, "local": {**FEDERATE["local"], "privacy": PRIVACY}}}),
}
SPECS = {
    "f0f68e89": {
        "scaffold": (
            "Tiny",
            {"federate": {**FEDERATE, "aggregation": "scaffold", "server_optimizer": {"name": "adam", "lr": 0.05}}},
        ),
    },
    "5b17cb43": {
        "personal": (
            "Normalized",
            {"federate": {**FEDERATE, "rounds": 16, "clients_per_round": 1, "personal": ["1.*"]}},
        ),
        "classes": ("Reordered", {"train": TRAIN}),
        "frozen-head": ("Reordered", {"train": {**TRAIN, "frozen": ["classifier.*"]}}),
        "frozen-body": ("Reordered", {"train": {**TRAIN, "frozen": ["bert.*"]}}),
        "large": ("Large", {"train": {**TRAIN, "batch_size": 66_000, "epochs": 3}}),
        **PRIVATE,
    },
    "5829c4c8": {
        "attention": ("Attending", {"search": {**WIDTHS, "budget_steps": 300}}),
        "attention-short": ("Attending", {"search": SHORT}),
        "groups": ("Grouped", {"search": {**SHORT, "space": {"model.groups": {"choice": [2, 4]}}}}),
    },
    "1050d042": PRIVATE,
}


def find(*names):
    """Return the first of these `module:name` that the release has."""
    for name in names:
        module, _, attribute = name.partition(":")
        try:
            return getattr(import_module(module), attribute)
        except ImportError:
            continue
    raise LookupError(names)


class Counter:
    """Counts journal entries; at `stop_at` it asks the run to stop, and at `copy_at` it copies the run's folder."""

    def __init__(self, stop_at=0, copy_at=0, run=""):
        self.wakes, self.stop_at, self.copy_at, self.run = 0, stop_at, copy_at, run

    def __call__(self):
        return 0 < self.stop_at <= self.wakes

    def notify(self, callback):
        pass

    def observe(self, wake, actions):
        self.wakes += 1
        if self.wakes == self.copy_at:
            shutil.copytree(RUNS / self.run, KILLED / self.run)

    seen = observe  # its name in f0f68e89


def make_runs(release):
    lifecycles = "ripieno.orchestrator.running.run_lifecycle", "orchestrator.running.lifecycle"
    start, resume = (find(*(f"{module}:{name}" for module in lifecycles)) for name in ("start", "resume"))
    check = find("ripieno.orchestrator.preflight:check", "orchestrator.gate.check:check")
    make_opener = find("tests.support.digits_runs:make_virtual_opener", "tests.support.runs:virtual")
    for name, (task, sections) in SPECS[release].items():
        module = {"Tiny": "compat_task", "Reordered": "compat_classes"}.get(task, "compat_layouts")
        if task == "Reordered":
            find("compat_classes:save_checkpoint")()
        spec, whole = check({"task": f"{module}:{task}", "tracking": {"enabled": False}, **sections}), Counter()
        assert start(spec, open_pool=make_opener(), name="whole", observers=[whole]).outcome == "done", name
        shutil.rmtree(RUNS / "whole")
        stop, killed = Counter(whole.wakes // 2), Counter(copy_at=whole.wakes // 4, run=f"{name}-killed")
        start(spec, open_pool=make_opener(), name=killed.run, observers=[stop], stop=stop)
        resume(RUNS / killed.run, open_pool=make_opener(), observers=[killed])
        shutil.rmtree(RUNS / killed.run)
        (KILLED / killed.run).rename(RUNS / killed.run)


if __name__ == "__main__":
    make_runs(sys.argv[1])
