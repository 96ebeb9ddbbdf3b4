"""The training of `crowded_ranks` as a Task on two worker processes."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pkgutil import resolve_name
from typing import Any

from torch import Tensor, nn
from torch.utils.data import TensorDataset

from benchmarks.stragglers.crowded_cores import RANKS, Crowding, crowd_core
from benchmarks.stragglers.crowded_ranks import BATCH_SIZE, LENGTH, SAMPLES, draw_samples
from benchmarks.stragglers.language_model import LanguageModel, Texts
from benchmarks.stragglers.timed_runs import pin_rank
from ripieno import Split, Task
from ripieno.cluster.forkserver import ForkServer
from ripieno.cluster.launchers import Member
from ripieno.cluster.worker_connections import SessionCredentials
from ripieno.orchestrator.engine.core.messages import Actions, ClosedRound, EventBatch
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runtime.workers.worker_launch import describe_members, open_remote_pool
from ripieno.orchestrator.spec import Spec
from ripieno.testing.local_launcher import LocalProcesses


class RandomTexts(Task):
    def model(self) -> nn.Module:
        return LanguageModel()

    def data(self, split: Split) -> TensorDataset:
        return TensorDataset(draw_samples(SAMPLES if split is Split.TRAIN else 1))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss: Tensor = model(Texts(batch[0], [LENGTH]))
        return loss

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {"loss": self.loss(model, batch).item()}


class Window:
    """An observer and stop flag. It collects the steps that follow the warm-up, until one ends after the window."""

    def __init__(self, warm_up_steps: int, window_s: float) -> None:
        self.steps: list[ClosedRound] = []
        self._warm_up_steps = warm_up_steps
        self._window_s = window_s
        self._start_s = 0.0

    @property
    def elapsed_s(self) -> float:
        return self.steps[-1].closed_s - self._start_s if self.steps else 0.0

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for closed in actions.closed:
            if self._warm_up_steps:
                self._warm_up_steps -= closed.present >= RANKS
                self._start_s = closed.closed_s
            elif not self():
                self.steps.append(closed)

    def __call__(self) -> bool:
        return self.elapsed_s >= self._window_s

    def notify(self, callback: Callable[[], None]) -> None:
        """Do nothing: the engine loop polls the stop flag."""


def measure_task(server: ForkServer, crowding: Crowding, warm_up_steps: int, **options: object) -> dict[str, float]:
    """Return the throughput of the gradients that were used, and their mean number per step."""
    window = Window(warm_up_steps, crowding.window_s)
    train = {"workers": RANKS, "batch_size": BATCH_SIZE, **options}
    open_pool = partial(open_remote_pool, launcher=LocalProcesses(server), describe=partial(_describe_pinned, crowding))
    with tempfile.TemporaryDirectory() as folder:
        given = {"task": f"{__name__}:RandomTexts", "train": train, "state": folder, "tracking": {"enabled": False}}
        outcome = start(Spec.model_validate(given), open_pool=open_pool, observers=[window], stop=window)
    assert window(), outcome.reason
    assert all(step.present >= RANKS for step in window.steps), "a worker was lost"
    gradients = sum(step.arrived for step in window.steps)
    tokens = gradients * BATCH_SIZE * LENGTH
    return {"tokens/s": tokens / window.elapsed_s, "gradients per step": gradients / len(window.steps)}


def _describe_pinned(
    crowding: Crowding, started: Started, spec: Spec, endpoint: SessionCredentials
) -> Iterator[Member]:
    """Give each worker a core. The engine and the aggregator may use both."""
    members = list(describe_members(started, spec, endpoint))
    yield from (member for member in members if member.is_aggregator)
    for rank, member in enumerate(member for member in members if not member.is_aggregator):
        argument = json.dumps([rank, crowding, member.entry, member.argument])
        yield replace(member, entry=f"{__name__}:run_pinned", argument=argument)


def run_pinned(argument: str) -> None:
    rank, crowding, entry, own_argument = json.loads(argument)
    pin_rank(rank)
    with crowd_core(rank, Crowding(*crowding)):
        resolve_name(entry)(own_argument)
