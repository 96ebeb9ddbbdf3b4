"""The control work of an all-reduce. The engine sends one batch of it at a time, and each ends before the next."""

from __future__ import annotations

from collections.abc import Mapping

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.messages import (
    RESIDENT,
    Cause,
    Counts,
    Failure,
    Json,
    Place,
    Ref,
    Work,
    is_resident,
)
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runtime.strategy.worker_operation_request import WorkRequest
from ripieno.orchestrator.train.strategy import worker_requests
from ripieno.orchestrator.train.strategy.all_reduce_state import BLOCKING, Batch, Exchange, InnerState
from ripieno.orchestrator.train.strategy.process_group_membership import ABSENT, FAILURES, Membership, Requests
from ripieno.orchestrator.train.strategy.sync_training_settings import Collective
from ripieno.orchestrator.train.strategy.training_progress import Progress
from ripieno.orchestrator.train.strategy.training_state import Phase

STEP_ERRORS = 3
"""Exceptions from the user's code in one step, after which the run ends."""

FIRST_TIMEOUT_S = 600.0
MIN_TIMEOUT_S = 20.0
TIMEOUT_FACTOR = 10.0

FIRST_CONNECT_S = 120.0
CONNECT_FACTOR = 4.0
"""NCCL's initialization takes a minute on a large node, and each new process repeats most of it."""


class ControlBatches:
    """Makes the work that uses the members' replicas, and handles the failures that any batch can have."""

    def __init__(self, progress: Progress, collective: Collective) -> None:
        self._progress = progress
        self.collective = collective

    @property
    def exchange(self) -> Exchange:
        return self._progress.state.exchange

    @property
    def membership(self) -> Membership:
        return Membership(self.exchange, self.collective.min_workers, self._refuse)

    @property
    def steps_in_place(self) -> bool:
        """The only gang overwrites its optimizer's state, which saves a copy, since its steps are never late."""
        settings = self._progress.settings
        return bool(settings.trainer and settings.local and settings.workers == 1)

    @property
    def _version(self) -> int:
        """The number of steps that the current replica has taken. A worker rejects work for another version."""
        state = self._progress.state
        exchange = self.exchange
        return state.step - (len(exchange.log) - exchange.applied) + (state.phase is Phase.AGGREGATE)

    # -- requests -----------------------------------------------------------------------------------------------------

    def request(
        self, kind: str, worker: str, counts: Counts, params: Mapping[str, Json] = {}, inputs: Mapping[str, Ref] = {}
    ) -> Work:
        """Return control work that belongs to no batch."""
        exchange = self.exchange
        timeout_s = max(MIN_TIMEOUT_S, TIMEOUT_FACTOR * exchange.longest_s)
        if not exchange.exchange_s or kind not in BLOCKING:
            timeout_s = max(timeout_s, FIRST_TIMEOUT_S if kind != "connect" else FIRST_TIMEOUT_S / 10)
        if kind == "connect":
            connect_s = CONNECT_FACTOR * exchange.members.connect_s or FIRST_CONNECT_S
            timeout_s = max(timeout_s, connect_s) * 2**exchange.failures
        params = {**params, "version": self._version, "timeout_s": timeout_s}
        work = self._progress.make_work(WorkRequest(kind, inputs, params, Place(worker), counts))
        # The member times out first; the pool's timeout kills a process that is stuck.
        return work._replace(timeout_s=2 * timeout_s)

    def start(self, kind: str, requests: Requests, inputs: Mapping[str, Ref] = {}) -> list[Work]:
        """Open a batch of control work, and return it."""
        counts = Counts.EXCHANGE if self._progress.state.phase is Phase.AGGREGATE else Counts.BACKGROUND
        works = [self.request(kind, worker, counts, params, inputs) for worker, params in requests.items()]
        return self.open(kind, works)

    def open(self, kind: str, works: list[Work]) -> list[Work]:
        """Make these work items the open batch, and return them."""
        self.exchange.batch = Batch(kind, self.exchange.now_s, {work.id: work.place.worker for work in works})
        return works

    def abort(self, batch: Batch) -> list[Work]:
        """Release the members that wait for a failed one, if there are any; gloo does not notify all of them."""
        if not batch.failed or batch.aborted or batch.kind not in BLOCKING:
            return []
        batch.aborted = True
        return [self.request("abort", worker, Counts.BACKGROUND) for worker in batch.in_flight.values()]

    def bind_to_replica(self, request: WorkRequest, inner: InnerState | None, overlap: bool = False) -> Work:
        """Make a gradient or local steps use the worker's replica, and leave their outputs there."""
        progress = self._progress
        inputs = {"weights": self.exchange.weights}
        options: dict[str, Json] = {"version": self._version, "overlap": overlap}
        if self.steps_in_place:
            options["in_place"] = True
        if inner is not None and inner.worker in ("", request.place.worker):
            inputs["inner"] = inner.ref
            if is_resident(inner.ref):
                options["inner"] = inner.ref
        options |= worker_requests.describe_gang(progress.settings)
        self.exchange.requested[progress.state.next_id] = request.place.worker
        return progress.make_work(request._replace(inputs=inputs, params={**request.params, RESIDENT: options}))

    # -- failures -----------------------------------------------------------------------------------------------------

    def take_failure(self, batch: Batch, worker: str, failure: Failure) -> None:
        """Mark the batch as failed, and drop the worker if it is to blame. Raise RunFailed if batches keep failing."""
        exchange = self.exchange
        is_first = not batch.failed
        batch.failed = True
        if failure.cause not in (Cause.CANCELLED, Cause.NETWORK):
            self.membership.drop_failed(worker, failure, stepping=batch.kind == "step")
        if failure.cause in ABSENT:
            exchange.failures = 0
        elif is_first:
            exchange.failures += 1
            problem = f"{batch.kind} failed {exchange.failures} times, last on {worker}: {failure.message}"
            if exchange.failures >= FAILURES and not self._refuse(problem, "Check the network between the workers"):
                raise RunFailed(
                    f"the all-reduce of gradients (collective exchange) cannot continue: {problem}",
                    traceback=failure.traceback,
                )

    def _refuse(self, problem: str, fix: str) -> bool:
        """Before the first step, fall back to the central exchange or end the run. Afterwards, return False."""
        state = self._progress.state
        exchange = self.exchange
        if exchange.log or is_resident(state.weights) or exchange.longest_s:
            return False
        if self.collective.required:
            raise RunFailed(f"train.exchange is collective, but {problem}. {fix}, or use train.exchange: central.")
        exchange.warn(
            Warn.SLOWER.text(
                "gradients are averaged in one central process, which is slower between hosts than an all-reduce, "
                f"because {problem}. {fix}."
            )
        )
        state.exchange = Exchange(path="central", warnings=exchange.warnings)
        self._progress.publish()
        return True


def check_step_errors(errors: int, worker: str, failure: Failure) -> None:
    """Raise RunFailed if the user's code has raised this many exceptions in one optimizer step."""
    if errors >= STEP_ERRORS:
        problem = f"the optimizer step failed {errors} times, last on {worker}: {failure.message}"
        raise RunFailed(problem, traceback=failure.traceback)
