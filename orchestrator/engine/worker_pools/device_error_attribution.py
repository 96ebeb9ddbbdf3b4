"""Attribution of the device errors of Tasks and trials to the GPU or to the work, by trying the work on other GPUs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from ripieno.cluster.device_errors import DeviceErrorKind, classify_device_error
from ripieno.orchestrator.engine.core.messages import CONTROL, PREPARE, Cause, Failure, Result, Work
from ripieno.orchestrator.engine.core.objective_function_trial_requests import ENDED, RETIRED_GPU, RUN_TRIAL, STOP_TRIAL
from ripieno.orchestrator.engine.worker_pools.gpu_retirement import (
    MAX_HARDWARE_FAULTS,
    Finding,
    GpuRetirement,
    Location,
    Retirement,
)
from ripieno.orchestrator.engine.worker_pools.worker_health_checks import FaultyGpuDetector

MAX_FAULTS: Mapping[DeviceErrorKind, int] = {"hardware": MAX_HARDWARE_FAULTS, "device": 3}
"""Errors after which the work is to blame in any case."""

MAX_NODES = 3
"""The work is also to blame once it has failed on this many nodes, in which no check has found a fault."""


class Fault(NamedTuple):
    """One device error.

    Attributes:
        is_confirmed: A check has found a fault.
        is_faulty: The GPU stays retired unless the work is to blame.
    """

    kind: DeviceErrorKind
    location: Location
    is_confirmed: bool
    is_faulty: bool
    retirement: Retirement | None = None


class Judgment(NamedTuple):
    """The failure that the core gets for a device error, and whether the launcher has killed the worker."""

    failure: Failure
    is_moving: bool = False


class DeviceErrorAttribution:
    """Retires suspected GPUs, and gives them back if the work turns out to be the cause."""

    def __init__(self, gpus: GpuRetirement) -> None:
        self._gpus = gpus
        self._detector = FaultyGpuDetector()
        self._faults: dict[str, list[Fault]] = {}  # by work that has not succeeded since
        self._shares: dict[str, tuple[int, ...]] = {}  # by trial; see `Location.share`

    def judge(self, worker: str, work: Work, failure: Failure, finding: Finding | None = None) -> Judgment:
        """Handle a failure with the cause DEVICE_ERROR, or after which a check has failed."""
        kind: DeviceErrorKind = "hardware" if finding else classify_device_error(failure.message)
        name = _name_work(work)
        share = self.track_share(work)
        if kind == "user" or not self._gpus.has_gpus(worker):
            self._release_suspects(name)
            return Judgment(failure._replace(cause=Cause.USER_ERROR))
        location = self._gpus.locate(worker, share)
        if finding is None:
            self._gpus.record(kind, name, location, failure.message)
        else:
            self._gpus.record_finding(finding, name, location)
            failure = finding.explain(failure)
        is_faulty = self._detector.record(location.device, name) or kind == "hardware"
        faults = self._faults.setdefault(name, [])
        faults.append(Fault(kind, location, finding is not None, is_faulty))
        # A search would give the trial to the same worker again, since that one is free.
        must_leave = is_faulty or work.kind == RUN_TRIAL
        is_stuck = must_leave and not self._gpus.can_retire(location)
        if is_stuck or _is_work_to_blame([fault for fault in faults if fault.kind == kind]):
            return Judgment(self._blame_work(name, failure, is_stuck=is_stuck))
        located = Failure(Cause.LOST_WORKER, f"{failure.message} (on {location})", failure.traceback)
        if not must_leave:
            return Judgment(located)
        retirement = self._gpus.retire(location, f"{name} failed with {failure.message}")
        faults[-1] = faults[-1]._replace(retirement=retirement)
        # Other pinned work returns under a new name, so its strategy must count the loss.
        if work.kind == RUN_TRIAL or not work.place.worker:
            located = located._replace(cause=Cause.PREEMPTED)
        return Judgment(located, is_moving=retirement.number is not None)

    def observe(self, work: Work, result: Result) -> None:
        """Take note of a result that is no device error."""
        if not self._gpus.has_gpus(result.worker) or work.kind == PREPARE or work.counts in CONTROL:
            return
        params: Mapping[str, Any] = work.params
        self.track_share(work)
        if work.kind == RUN_TRIAL:
            for number in params.get("stop", ()):
                self._note_success(f"trial {number}")
        if result.failure is not None:
            self._release_suspects(_name_work(work))
        elif work.kind != RUN_TRIAL or result.metrics.get(ENDED):
            self._note_success(_name_work(work))

    def add_retired_gpus(self, work: Work, result: Result) -> Result:
        """Add the metrics RETIRED_GPU to the result of a trial."""
        if work.kind != RUN_TRIAL:
            return result
        retired = {f"{RETIRED_GPU}{index}": 1.0 for index in sorted(self._gpus.list_retired_shares(result.worker))}
        return result._replace(metrics={**result.metrics, **retired})

    def track_share(self, work: Work) -> tuple[int, ...]:
        """Return the work's share of its worker's GPUs, which only a trial's first work item states."""
        params: Mapping[str, Any] = work.params
        name = _name_work(work)
        if work.kind == RUN_TRIAL and "gpus" in params:
            self._shares[name] = tuple(params["gpus"])
        return self._shares.get(name, ())

    def _note_success(self, name: str) -> None:
        self._shares.pop(name, None)
        self._release_suspects(name)
        self._faults.pop(name, None)

    def _release_suspects(self, name: str, cleared: DeviceErrorKind | None = None) -> None:
        """Give back the GPUs that were retired only to move this work, and those whose error was of that kind."""
        faults = self._faults.get(name, [])
        for index, fault in enumerate(faults):
            if fault.retirement is None:
                continue
            if fault.kind == cleared:
                self._gpus.reinstate(fault.retirement, f"{name} fails on other GPUs too")
            elif not fault.is_faulty:
                self._gpus.reinstate(fault.retirement, f"the error of {name} alone does not prove a fault")
            else:
                continue
            faults[index] = fault._replace(retirement=None)

    def _blame_work(self, name: str, failure: Failure, *, is_stuck: bool) -> Failure:
        faults = self._faults[name]
        kind = faults[-1].kind
        places = {fault.location.device: str(fault.location) for fault in faults if fault.kind == kind}
        self._release_suspects(name, kind)
        note = f"on {', '.join(sorted(places.values()))}"
        if len(places) > 1 and not faults[-1].is_confirmed:
            note += ", so the code is the likely cause"
        elif is_stuck:
            note += "; the run has no other GPU to try"
        return Failure(Cause.USER_ERROR, f"{failure.message} ({note})", failure.traceback)


def _is_work_to_blame(faults: Sequence[Fault]) -> bool:
    """Judge one work's errors of one kind."""
    nodes = {(fault.location.host, fault.location.node_id) for fault in faults if not fault.is_confirmed}
    return len(faults) >= MAX_FAULTS[faults[0].kind] or len(nodes) >= MAX_NODES


def _name_work(work: Work) -> str:
    if work.kind in (RUN_TRIAL, STOP_TRIAL):
        return f"trial {work.params['trial']}"
    if work.kind == "trial":
        return f"trial {work.params['number']}"
    return f"{work.kind} {abs(work.id)}"
