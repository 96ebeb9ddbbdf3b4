"""The move of a command's worker off the GPUs or the node on which a start has failed.

The strategy decides whether there is another start. A worker moves only once that start is being prepared, so the
failure is in the journal by then.
"""

from __future__ import annotations

from typing import NamedTuple

from ripieno.cluster.device_errors import classify_device_error, is_out_of_memory
from ripieno.cluster.launchers import Launcher
from ripieno.orchestrator.engine.core.messages import (
    COMMAND,
    CONFIRMED_FAULT,
    ON_OTHER_GPUS,
    Cause,
    Failure,
    Result,
    Work,
)
from ripieno.orchestrator.engine.worker_pools.gpu_retirement import (
    MAX_HARDWARE_FAULTS,
    Finding,
    GpuRetirement,
    Location,
    Outcome,
    Retirement,
)

BY_CERTAINTY: tuple[Outcome, ...] = ("hardware", "device", "error")


class NodeFailure(NamedTuple):
    outcome: Outcome
    location: Location
    failure: Failure
    finding: Finding | None = None


class CommandRelocation:
    """Follows the starts of a command, and finds the one node that caused the failure of each."""

    def __init__(self, launcher: Launcher | None, gpus: GpuRetirement) -> None:
        self._launcher = launcher
        self._gpus = gpus
        self._running = set[str]()
        self._failed: list[NodeFailure] = []  # in this start, in arrival order
        self._is_interrupted = False  # this start lost a node, which makes the others fail
        self._confirmed_faults = 0
        self._culprit: NodeFailure | None = None  # of the latest start
        self._retirements: list[tuple[Outcome, Retirement]] = []

    def note_start(self, worker: str) -> None:
        if not self._running:
            self._failed = []
            self._is_interrupted = False
        self._running.add(worker)

    def note_loss(self, worker: str) -> None:
        if worker in self._running:
            self._is_interrupted = True
            self._end_node(worker)
        if self._culprit is not None and self._culprit.location.worker == worker:
            self._culprit = None

    def take_result(self, result: Result, finding: Finding | None = None) -> Result:
        """Return a node's result for the strategy. It keeps the cause DEVICE_ERROR only if other GPUs can be tried."""
        failure = result.failure
        if failure is not None and failure.cause in (Cause.USER_ERROR, Cause.DEVICE_ERROR):
            self._failed.append(self._classify(self._gpus.locate(result.worker), failure, finding))
            result = result._replace(failure=self._failed[-1].failure)
            if finding is not None and self._confirmed_faults < MAX_HARDWARE_FAULTS:
                result = result._replace(metrics={**result.metrics, CONFIRMED_FAULT: 1.0})
        elif failure is not None and failure.cause is not Cause.CANCELLED:
            self._is_interrupted = True
        self._end_node(result.worker)
        return result

    def move_culprit(self, find_port: Work) -> str:
        """Move the worker that caused the last failure, before the next start. Return it if it was killed, else ""."""
        culprit = self._culprit
        self._culprit = None
        if culprit is None or self._launcher is None:
            return ""
        worker = culprit.location.worker
        if ON_OTHER_GPUS in find_port.params:
            self._retirements.append((culprit.outcome, self._gpus.retire(culprit.location, "the command failed there")))
            return worker
        for outcome, retirement in list(self._retirements):
            if outcome == culprit.outcome:
                self._retirements.remove((outcome, retirement))
                self._gpus.reinstate(retirement, "the command fails on other GPUs too")
        return worker if self._launcher.relocate(worker) else ""

    def _classify(self, location: Location, failure: Failure, finding: Finding | None) -> NodeFailure:
        kind = classify_device_error(failure.message) if failure.cause is Cause.DEVICE_ERROR else "user"
        if finding is not None:
            kind = "hardware"
            failure = finding.explain(failure)
        if kind == "user" or self._launcher is None or not self._gpus.has_gpus(location.worker):
            return NodeFailure("error", location, failure._replace(cause=Cause.USER_ERROR))
        if self._launcher.can_replace(location.worker):
            return NodeFailure(kind, location, failure._replace(message=f"{failure.message} (on {location})"), finding)
        message = f"{failure.message} (on {location}; the run has no other GPU to try)"
        return NodeFailure(kind, location, Failure(Cause.USER_ERROR, message, failure.traceback), finding)

    def _end_node(self, worker: str) -> None:
        self._running.discard(worker)
        if self._failed and not self._running:
            self._blame(min(self._failed, key=lambda failed: BY_CERTAINTY.index(failed.outcome)))

    def _blame(self, culprit: NodeFailure) -> None:
        outcome, location, failure, finding = culprit
        if outcome == "error" and self._is_interrupted:
            return
        self._culprit = culprit
        if finding is not None:
            self._confirmed_faults += 1
            self._gpus.record_finding(finding, COMMAND, location)
        elif outcome != "error" or not is_out_of_memory(f"{failure.message}\n{failure.traceback}"):
            self._gpus.record(outcome, COMMAND, location, failure.message)
