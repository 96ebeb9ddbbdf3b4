"""The strategy of a command: start it on all nodes together, and restart all of them if one fails or is lost."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from ripieno.orchestrator.core.event_and_action_types import (
    ADDRESS,
    COMMAND,
    FIND_PORT,
    GRACE,
    NO_TIMEOUT_S,
    TERMINATE,
    WORKER,
    Cause,
    Counts,
    Failure,
    Json,
    Late,
    Place,
    Ref,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.errors import RunFailed

FINISHED = "command/finished_nodes"
MAX_LOSSES, HEALTHY_S = 10, 600.0
"""The run fails after losing a worker MAX_LOSSES times in a row, each within HEALTHY_S of a start."""


class CommandState(Struct):
    """The state of `GangRestarts`."""

    next_id: int = 0
    starts: int = 0
    failures: int = 0
    losses: int = 0
    finding_port: bool = False
    port: int = 0
    running: dict[str, bool] = {}  # worker -> it was asked to terminate
    ended: list[tuple[Failure, int]] = []  # unsuccessful ends of this start with their exit codes, in arrival order
    succeeded: int = 0  # nodes of this start
    exit_code: int | None = None  # once the run has ended
    warnings: list[str] = []


class GangRestarts:
    """Runs a command until it exits with 0 on all nodes of one start.

    A start in which a node was preempted or lost does not count as a failure, although the other nodes usually exit
    with a connection error then. Otherwise the first error to arrive is the cause.
    """

    model = None

    def __init__(self, nodes: int, retries: int, grace_s: float) -> None:
        self._workers = [f"{WORKER}-{number}" for number in range(nodes)]
        self._retries, self._grace_s = retries, grace_s
        self.state = CommandState()

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state, master = self.state, self._workers[0]
        if state.running:
            to_stop = [worker for worker, requested in state.running.items() if not requested] if state.ended else []
            state.running.update(dict.fromkeys(to_stop, True))
            return [self._make_work(TERMINATE, worker, {"start": state.starts - 1}) for worker in to_stop]
        if self.finished or state.finding_port:
            return ()
        port, state.port = state.port, 0
        if not all(worker in idle.free for worker in self._workers):
            return ()
        if not port:
            state.finding_port = True
            return [self._make_work(FIND_PORT, master, {})]
        shared: dict[str, Json] = {
            "start": state.starts,
            "address": idle.joined[master].labels.get(ADDRESS, ""),
            "port": port,
            GRACE: self._grace_s,
        }
        state.starts, state.running, state.succeeded = state.starts + 1, dict.fromkeys(self._workers, False), 0
        return [self._make_work(COMMAND, worker, {**shared, "node": node}) for node, worker in enumerate(self._workers)]

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        state, rows = self.state, []
        for work, result, dispatched_s in results:
            if work.kind == FIND_PORT:
                state.finding_port, state.port = False, int(result.metrics.get("port", 0))
            elif work.kind == COMMAND:
                del state.running[work.place.worker]
                if result.failure is None:
                    state.succeeded += 1
                    rows.append(Row(state.starts - 1, {FINISHED: state.succeeded}))
                else:
                    state.ended.append((result.failure, int(result.metrics.get("exit_code", 1))))
                if not state.running:
                    self._conclude_start(result.received_s - dispatched_s)
        return rows

    def _conclude_start(self, lasted_s: float) -> None:
        """Finish the run or allow the next start. Raises RunFailed."""
        state = self.state
        ended, state.ended = state.ended, []
        errors = [(failure, code) for failure, code in ended if failure.cause in (Cause.USER_ERROR, Cause.UNFIT)]
        causes = {failure.cause: failure for failure, _ in ended}
        if not ended:
            state.exit_code = 0
        elif lost := causes.get(Cause.LOST_NODE) or causes.get(Cause.LOST_WORKER):
            state.losses = 1 if lasted_s >= HEALTHY_S else state.losses + 1
            if state.losses >= MAX_LOSSES:
                raise RunFailed(
                    f"the command was interrupted by a lost worker or node {state.losses} times in a row; the last "
                    f"cause was: {lost.message}"
                )
            self._announce_restart(lost.message)
        elif errors and Cause.PREEMPTED not in causes:
            (failure, code), state.failures = errors[0], state.failures + 1
            if state.failures > self._retries or failure.cause is Cause.UNFIT:
                state.exit_code = code
                times = f"the command failed {state.failures} times; the last error was: " if state.failures > 1 else ""
                raise RunFailed(f"{times}{failure.message}", traceback=failure.traceback)
            self._announce_restart(f"{failure.message}; retry {state.failures} of {self._retries}")

    def _announce_restart(self, reason: str) -> None:
        self.state.warnings = [f"restart {self.state.starts} of the command: {reason}"]

    def _make_work(self, kind: str, worker: str, params: Mapping[str, Json]) -> Work:
        self.state.next_id += 1
        counts = Counts.BACKGROUND if kind == TERMINATE else Counts.ASIDE
        return Work(self.state.next_id - 1, 0, kind, {}, params, Place(worker), counts, Late.KEEP, NO_TIMEOUT_S)

    def may_ask(self, worker: str) -> bool:
        return False

    @property
    def finished(self) -> bool:
        return self.state.exit_code == 0

    @property
    def final_metrics(self) -> Mapping[str, float] | None:
        return None

    @property
    def signals(self) -> Mapping[str, float]:
        return {}

    def list_live_refs(self) -> Iterable[Ref]:
        return ()
