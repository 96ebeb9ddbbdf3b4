"""A simulated run: what really happens to its work, and what its engine would report to the controller."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, Literal, TypeAlias

from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.orchestrator.controller.scheduling.cluster_model import UNITS, Shape
from ripieno.protos import controller_pb2 as pb

Kind: TypeAlias = Literal["command", "resuming command", "task", "search"]

ONE_GPU = Shape(gpu=UNITS)
START_S = 120.0

_TASK = {
    "task": "simulated:Task",
    "train": {"workers": 1, "epochs": 1, "batch_size": 1, "optimizer": {"name": "sgd", "lr": 1}},
}
_SEARCH = {"search": {"objective": "simulated:objective", "workers": 1, "trials": 1, "space": {"x": {"float": [0, 1]}}}}


@dataclass(frozen=True, slots=True)
class Workload:
    """A run to simulate. Only a Task tells how much work is left, and only once its speed has been measured.

    Attributes:
        duration_s: Its work, as the time on `least` workers.
        most: The most workers, if it is elastic. Its speed grows with their number to the power `scaling`.
        start_s, stop_s: The time that each start and each stop takes.
        save_every_s: The time between the checkpoints of a plain command, or the length of a search's trials.
        loads_checkpoints: False for a run that claims to resume, and does not.
        pools, excluded: See `Run`.
    """

    name: str
    user: str
    arrived_s: float
    duration_s: float
    kind: Kind = "command"
    shape: Shape = ONE_GPU
    least: int = 1
    most: int = 0
    scaling: float = 1.0
    start_s: float = START_S
    stop_s: float = 0.0
    save_every_s: float = inf
    loads_checkpoints: bool = True
    priority: int = 0
    preemptible: bool = True
    pools: tuple[str, ...] = ("GPU",)
    excluded: frozenset[str] = frozenset()

    def make_entry(self) -> Entry:
        """Return the entry that its submission would add to the queue."""
        shape = self.shape
        return Entry(
            run=self.name,
            spec=self._make_spec(),
            cwd="",
            folder="",
            kind="GPU" if shape.gpu else "CPU",
            submitted_s=self.arrived_s,
            since_s=self.arrived_s,
            base=0.0 if shape.gpu else shape.aggregator_cpu / UNITS,
            each=(shape.gpu or shape.cpu) * shape.hosts / UNITS,
            hosts=shape.hosts,
            least=self.least,
            most=max(self.least, self.most),
            user=self.user,
            account=self.user,
            priority=self.priority,
            preemptible=self.preemptible,
        )

    def _make_spec(self) -> Mapping[str, Any]:
        if self.kind in ("task", "search"):
            return _TASK if self.kind == "task" else _SEARCH
        return {"command": {"args": ["simulated"], "resumes": self.kind == "resuming command", "load_s": self.start_s}}


class SimulatedRun:
    """The true state of a run at `now_s`. Amounts are GPU-seconds, or CPU-seconds for a run without GPUs.

    Attributes:
        workers: 0 while it waits.
        size, speed: The GPUs or CPUs of those workers, and their progress per second.
        ends_s: The time at which it ends if it keeps them.
        done_s: Its progress, in the unit of `Workload.duration_s`.
        used, lost: All that it has held, and the part that stops, shrinking and failures have lost.
        waits_s: The length of its wait before each start.
        ready_s: The time at which its engine has, or will have, ready workers. A command loads after that.
        working_s: The end of its latest start-up.
    """

    def __init__(self, workload: Workload) -> None:
        self.workload = workload
        self.now_s = workload.arrived_s
        self.workers = 0
        self.size = 0.0
        self.speed = 0.0
        self.ends_s = inf
        self.done_s = 0.0
        self.used = 0.0
        self.lost = 0.0
        self.waits_s: list[float] = []
        self.ready_s = inf
        self.working_s = inf
        self._start_cost = 0.0

    def start(self, workers: int, now_s: float) -> None:
        self.waits_s.append(now_s - self.now_s)
        self.now_s = now_s
        self.working_s = now_s + self.workload.start_s
        self.ready_s = self.working_s if self.workload.kind in ("task", "search") else now_s
        self._set_workers(workers)

    def advance(self, now_s: float) -> None:
        """Let a started run work until this time, or until it ends."""
        now_s = min(now_s, self.ends_s)
        size = self.size
        worked_s = max(0.0, now_s - max(self.now_s, self.working_s))
        self.used += size * (now_s - self.now_s)
        self._start_cost += size * (now_s - self.now_s - worked_s)
        self.done_s += self.speed * worked_s
        self.now_s = now_s

    def resize(self, workers: int) -> None:
        """Change the number of workers. A search loses the trials of those that leave."""
        if self.workload.kind == "search" and workers < self.workers:
            self._lose(self._measure_unsaved_s() * (1 - workers / self.workers))
        self._set_workers(workers)

    def stop(self) -> None:
        """Stop the run, which moves its clock by `Workload.stop_s`."""
        self._roll_back(0.0)
        self.now_s += self.workload.stop_s
        self.used += self.size * self.workload.stop_s
        self.lost += self.size * self.workload.stop_s
        self._set_workers(0)

    def fail(self, unsaved_s: float) -> None:
        """Restart the run in place, without notice. Even one that saves when it is stopped loses `unsaved_s` then."""
        self._roll_back(unsaved_s)
        self.working_s = self.now_s + self.workload.start_s
        self._set_workers(self.workers)

    def report(self) -> pb.Progress:
        """Return its engine's heartbeat."""
        is_task = self.workload.kind == "task"
        unsaved_s = self._measure_unsaved_s()
        return pb.Progress(
            run=self.workload.name,
            done=self.done_s if is_task else 0.0,
            total=self.workload.duration_s if is_task else 1.0,
            present=self.workers if self.now_s >= self.ready_s else 0,
            workers=self.workers,
            unsaved_s=unsaved_s,
            longest_unsaved_s=unsaved_s,
        )

    def _set_workers(self, workers: int) -> None:
        workload = self.workload
        self.workers = workers
        self.size = workload.shape.count_units(workers) / UNITS
        self.speed = (workers / workload.least) ** workload.scaling
        left_s = max(0.0, workload.duration_s - self.done_s) / self.speed if workers else inf
        self.ends_s = max(self.now_s, self.working_s) + left_s

    def _measure_unsaved_s(self) -> float:
        workload = self.workload
        if workload.kind in ("task", "resuming command"):
            return 0.0
        if workload.kind == "command" and workload.save_every_s == inf:
            return inf
        return max(0.0, self.now_s - self.working_s) % workload.save_every_s

    def _roll_back(self, least_s: float) -> None:
        self.lost += self._start_cost
        self._start_cost = 0.0
        self._lose(max(least_s, self._measure_unsaved_s()) if self.workload.loads_checkpoints else inf)

    def _lose(self, seconds: float) -> None:
        self.done_s = max(0.0, self.done_s - self.speed * seconds)
        self.lost = min(self.used - self._start_cost, self.lost + self.size * seconds)
