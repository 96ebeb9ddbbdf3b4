"""The parts `steps` and `rounds`. Cases start side by side, and then take turns on an otherwise idle machine."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from statistics import median
from typing import NamedTuple

from benchmarks.gpu.programs.models import BASE
from benchmarks.gpu.programs.stopwatch import TIMING, Timing
from benchmarks.gpu.project import Project, request_stop
from benchmarks.gpu.results import MEASURED, TOO_LARGE
from benchmarks.gpu.session import TOTAL_S, CaseFailed, Comparison, Session
from benchmarks.gpu.workloads import Workload, describe_shortage, save_base

TURNS = 3
TURN_S, TINY_TURN_S = 1.0, 0.05
START_LIMIT_S, TURN_LIMIT_S, STOP_LIMIT_S = 180.0, 45.0, 10.0
HOST_GB = 10.0


class Turn(NamedTuple):
    period_s: float
    peak_bytes: int


class Side:
    """Ripieno's run of a workload, or the plain loop."""

    def __init__(self, project: Project, workload: Workload, *, is_plain: bool) -> None:
        session = project.session
        self.project = project
        self.turns: list[Turn] = []
        self._gate = session.scratch / f"{project.folder.name}-turns"
        self._gate.mkdir()
        turn_s = TINY_TURN_S if session.is_tiny else TURN_S
        project.environment[TIMING] = json.dumps(Timing(str(self._gate), workload.batch_size, workload.period, turn_s))
        if workload.base:
            project.environment[BASE] = str(save_base(session, workload.base))
        # A worker that waits for its turn would otherwise be replaced as hanging.
        spec = workload.make_spec(is_tiny=session.is_tiny) | {"times": {"hard_deadline_s": TOTAL_S}}
        if is_plain:
            self._command = project.start("programs.plain_loops", project.write_spec(spec))
        else:
            self._command = project.start_spec(spec)
        project.allow(START_LIMIT_S)

    def wait_for_turn(self, number: int) -> Turn:
        file = self._gate / f"turn-{number}"
        self.project.wait_until(lambda: file.exists() and file.read_text().endswith("\n"), self._command)
        return Turn(*json.loads(file.read_text()))

    def stop(self) -> None:
        """Let the training go on until it has noticed the stop. A killed run would leave its shared memory behind."""
        self.project.allow(STOP_LIMIT_S)
        request_stop(self._command)
        (self._gate / "end").touch()

    def wait_for_exit(self) -> None:
        with suppress(CaseFailed):  # it is then killed
            self.project.wait(self._command)

    def take_turn(self) -> None:
        number = len(self.turns) + 1
        self.project.allow(TURN_LIMIT_S)
        (self._gate / f"go-{number}").touch()
        self.turns.append(self.wait_for_turn(number))


def measure_steady_speed(part: str, workloads: Mapping[str, Workload], session: Session) -> None:
    places = session.count_places(cores=2, host_gb=HOST_GB)
    group: dict[str, Workload] = {}
    for name in session.select(workloads):
        workload = workloads[name].shrink() if session.is_tiny else workloads[name]
        needed_gb = 2 * workload.gpu_gb
        if needed_gb > session.gpu_gb:
            session.add_row(part, name, TOO_LARGE, describe_shortage(session, needed_gb))
            continue
        if len(group) == places or needed_gb + sum(2 * other.gpu_gb for other in group.values()) > session.gpu_gb:
            _measure_group(part, group, session)
            group = {}
        group[name] = workload
    _measure_group(part, group, session)


def _measure_group(part: str, group: Mapping[str, Workload], session: Session) -> None:
    stacks = {name: ExitStack() for name in group}
    sides: dict[str, list[Side]] = {name: [] for name in group}

    @contextmanager
    def contain_failure(name: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            session.add_failure(part, name, error)
            del sides[name]
            stacks[name].close()  # it may still compute, beside the others' turns

    with ExitStack() as cleanup:
        for name, workload in group.items():
            stack = cleanup.enter_context(stacks[name])
            with contain_failure(name):
                for label, is_plain in ((name, False), (f"{name}-plain", True)):
                    project = stack.enter_context(Project(session, label, START_LIMIT_S))
                    sides[name].append(Side(project, workload, is_plain=is_plain))
        for name in list(sides):
            with contain_failure(name):
                for side in sides[name]:
                    side.wait_for_turn(0)
        for name in list(sides):
            with contain_failure(name):
                _compare(part, name, *sides[name])
        measured = [side for pair in sides.values() for side in pair]
        for side in measured:
            side.stop()
        for side in measured:
            side.wait_for_exit()


def _compare(part: str, name: str, ours: Side, plain: Side) -> None:
    for number in range(TURNS):
        for side in (ours, plain) if number % 2 else (plain, ours):
            side.take_turn()
    time_ms = Comparison(*(1000 * median(turn.period_s for turn in side.turns) for side in (ours, plain)))
    memory_mb = Comparison(*(side.turns[-1].peak_bytes / 1e6 for side in (ours, plain)))
    turns = (" ".join(f"{1000 * turn.period_s:,.2f}" for turn in side.turns) for side in (ours, plain))
    note = "turns of {} against {} ms".format(*turns)
    ours.project.session.add_row(part, name, MEASURED, note, time_ms=time_ms, memory_mb=memory_mb)
