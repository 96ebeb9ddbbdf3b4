"""A minimal task, and workers that skip its training."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.worker_connections import WorkerSession
from ripieno.orchestrator.engine.core.messages import Ref, Work
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute
from ripieno.orchestrator.runtime.workers.worker_main_loop import WorkerSettings, prepare, work_for_engine
from ripieno.trainers import Split, Task

SAMPLES = 16
GOLDEN = 0.6180339887498949  # the fractional parts of its multiples are evenly spread


class Least(Task):
    """A model with two weights, and one batch of data."""

    def model(self) -> nn.Module:
        return nn.Linear(1, 2, bias=False)

    def data(self, split: Split) -> TensorDataset:
        return TensorDataset(torch.ones(SAMPLES, 1), torch.zeros(SAMPLES, dtype=torch.int64))


def serve(argument: str) -> None:
    """Run a worker that trains its first trial and returns that result for all later ones, with a varying accuracy."""
    settings = WorkerSettings.from_json(argument)
    assert settings.training is not None
    make = prepare(settings.training, settings.role)
    work_for_engine(settings, lambda session: _repeated(make(session), session))


def _repeated(execute: Execute, session: WorkerSession) -> Execute:
    folder: SharedFolder = session.folder
    values: dict[str, bytes] = {}
    cells: dict[str, float] = {}

    def answer(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        if work.kind != "trial":
            return execute(work)
        if not values:
            outputs, metrics = execute(work)
            values.update((name, bytes(folder.read(ref))) for name, ref in outputs.items())
            cells.update(metrics)
            return outputs, metrics
        accuracy = int(str(work.params["number"])) * GOLDEN % 1
        metrics = {**cells, "validation_accuracy": accuracy}
        if accuracy < float(str(work.params.get("least", 0.0))):
            return {}, {**metrics, "beaten": 1.0}
        names = ("weights",) if work.params.get("last") else ("weights", "optimizer")
        refs = {name: Ref(f"{work.id}.{name}") for name in names}
        for name, ref in refs.items():
            folder.write(ref, [values[name]])
        return refs, metrics

    return answer
