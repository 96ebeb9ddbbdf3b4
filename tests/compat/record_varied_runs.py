"""Record runs with the options and faults that the releases' recordings lack, as `varied_runs.tar.xz`.

Only the files that a conversion reads are kept, with the oracle of `record_oracle.py`. Like that file, this one needs
the code of commit 9adc1d9ca, whose runs have format 8:

    cd CHECKOUT_OF_9adc1d9ca && PYTHONPATH=. .venv/bin/python PATH/TO/record_varied_runs.py
"""

import json
import shutil
import subprocess
import sys
import tarfile
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

HERE = Path(__file__).parent.absolute()
KEPT = ("journal", "snapshots", "results/*.arrow", "outcome.json", "spec.json")
TASK = '''
import torch
from compat_task import Tiny
from ripieno import Split, report

class Large(Tiny):
    """Each evaluation has several parts."""

    def data(self, split):
        samples = {Split.TRAIN: range(240), Split.VALIDATION: range(240, 2740), Split.TEST: range(2800, 4000)}[split]
        numbers = torch.tensor(samples)[:, None] * 6 + torch.arange(6)
        inputs = ((97 * numbers**3 + 7 * numbers) % 40009 - 20000) / 20000
        return torch.utils.data.TensorDataset(inputs, inputs[:, :3].argmax(dim=1))

class Summarized(Large):
    def summary(self, figures):
        return {"error": 1 - figures["accuracy"]}

def descend(config):
    if config["x"] > 5:
        raise ValueError("x is too large")
    for step in range(1, 10):
        report({"loss": (config["x"] - 2) ** 2 + 1 / step + step * config["x"] % 0.3})
'''

TRAIN = {"workers": 4, "batch_size": 10, "epochs": 3}
LOCAL = {**TRAIN, "local_steps": 3, "epochs": 6}
FEDERATE = {"workers": 4, "clients": 12, "rounds": 4, "local": {"batch_size": 16}, "aggregation": "fedavg"}
SEARCH = {"workers": 4, "space": {"optimizer.lr": {"log": [0.01, 0.5]}}, "trials": 12, "epochs": 9, "keep": 3}
DIVERGING = {"epochs": 30, "optimizer": {"name": "sgd", "lr": 1.5}}
VIRTUAL = {
    "parts": {"train": TRAIN},
    "summary": {"task": "varied_task:Summarized", "train": {**TRAIN, "evaluate_every": {"rounds": 5}}},
    "early-stopping": {"train": {**TRAIN, **DIVERGING, "early_stopping": {"patience": 2}}},
    "plateau": {"train": {**TRAIN, "learning_rate_plateau": {"patience": 1}, "precision": "float16"}},
    "continued": {"train": {**TRAIN, "epochs": 5, "continues": "parts"}},
    "elastic": {"train": {**TRAIN, "gradients_per_round": 5, "elastic_batch": {"max": 80}}},
    "compressed": {"train": {**LOCAL, "compression": "int8"}},
    "train-faults": {"train": {**TRAIN, "quorum": "full"}},
    "overlap-faults": {"train": {**LOCAL, "overlap": True}},
    "federate-faults": {"federate": {**FEDERATE, "evaluate_clients": {"every": {"rounds": 2}}}},
    "deadline": {"federate": {**FEDERATE, "deadline_s": 3, "keep_best": True}},
    "personal": {"federate": {**FEDERATE, "personal": ["2.*"]}},
    "asha": {"search": SEARCH},
    "hyperband": {"search": {**SEARCH, "method": "hyperband"}},
    "many-trials": {"task": "compat_task:Tiny", "search": {**SEARCH, "trials": 80, "batch_size": 120}},
    "few-trials": {"task": "compat_task:Tiny", "search": {**SEARCH, "trials": 4}},
    "diverging": {"task": "compat_task:Tiny", "search": {**SEARCH, "space": {"optimizer.lr": {"log": [0.01, 1e30]}}}},
    "extended": {"search": {**SEARCH, "method": "hyperband", "extends": "asha"}},
    "halving": {"search": {**SEARCH, "method": "successive_halving", "trials": 6}},
    "pareto": {"search": {**SEARCH, "method": "random", "epochs": 2, "objectives": {"seconds": "min"}}},
    "predict": {"predict": {"workers": 4, "start": "run:parts", "split": "train", "part_size": 70}},
}
FORGETFUL = ("parts", "hyperband")
"""These run again with `keep_journal: since_snapshot`. Such a run cannot be replayed, so its twin is its oracle."""
FUNCTION = {"workers": 3, "objective": "varied_task:descend", "space": {"x": {"log": [0.1, 10]}}, "metric": "loss"}
ON_RAY = {"ray-pruned": {"search": {**FUNCTION, "trials": 14, "epochs": 9}}}


def run_virtually(name, sections):
    """Run on workers of which one is slow, and whose aggregator is often busy with an evaluation."""
    from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
    from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, ShiftedExponential
    from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults, VirtualPool
    from ripieno.orchestrator.runs.lifecycle import run_lifecycle
    from ripieno.orchestrator.runs.preflight import check
    from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask

    latency = Latency(ShiftedExponential(0.7), factors={3: 5.0}, by_kind={"evaluate": Constant(0.6)})
    faults = Faults(crash=0.04, aggregator_crash=0.05, duplicate=0.05) if name.endswith("faults") else None

    def open_pool(started, spec, values):
        execute = LocalTask(spec, started.paths).execute(SharedValues(values))
        return VirtualPool(4, execute, seed=spec.seed, latency=latency, faults=faults, slots=spec.section.slots)

    spec = check({"task": "varied_task:Large", "allow_overlap": True, **sections})
    assert run_lifecycle.start(spec, open_pool=open_pool, name=name).outcome == "done", name


def main():
    from record_oracle import list_run_folders, replay

    from ripieno.orchestrator.engine.journal.file_journal import FileJournal

    shared = {"resources": {"per_worker": {"cpu": 0.25}}, "tracking": {"enabled": False}}
    with TemporaryDirectory() as work, chdir(work), tarfile.open(HERE / "varied_runs.tar.xz", "w:xz") as packed:
        shutil.copy(HERE / "compat_task.py", work)
        Path("varied_task.py").write_text(TASK)
        sys.path.append(work)
        for name, sections in VIRTUAL.items():
            run_virtually(name, shared | sections)
        for name, sections in ON_RAY.items():
            Path("spec.json").write_text(json.dumps(shared | sections))
            subprocess.run([sys.executable, "-m", "ripieno", "run", "spec.json", "--name", name], check=True)
        Path("oracle.json").write_text(json.dumps({str(run): replay(run) for run in list_run_folders()}))
        for name in FORGETFUL:
            with patch.dict(FileJournal.__init__.__kwdefaults__, segment_bytes=2000):  # only whole segments are deleted
                run_virtually(f"{name}-forgetful", shared | VIRTUAL[name] | {"keep_journal": "since_snapshot"})
        for path in (
            Path("oracle.json"),
            *(path for run in list_run_folders() for name in KEPT for path in run.glob(name)),
        ):
            packed.add(path, filter=lambda member: member.replace(uid=0, gid=0, uname="", gname="", deep=False))


if __name__ == "__main__":
    main()
