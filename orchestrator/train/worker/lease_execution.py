"""A member's training loop under a lease. It has the threads and the collectives; `LeaseSteps` has the decisions."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from threading import TIMEOUT_MAX, Lock
from time import perf_counter
from typing import NamedTuple, cast

from ripieno._shared.ballots import Counted, Rule
from ripieno.orchestrator.engine.core.messages import FAILED_BLOCK, RETRY, STEPS, TERMS, Work
from ripieno.orchestrator.engine.core.retry_policy import MIN_TIMEOUT_S
from ripieno.orchestrator.train.strategy.balanced_dealing import Costs
from ripieno.orchestrator.train.strategy.lease_messages import DIFFERS, FAILED_STEP, decode_terms, encode_message
from ripieno.orchestrator.train.strategy.lease_steps import GroupHistory, LeaseSteps, select_statistics
from ripieno.trainers.distributed import RANKS
from ripieno.trainers.errors import BackwardTimeout, ExchangeAborted, ReplicasDiffer
from ripieno.trainers.gradient_exchange.quorum_all_reduce import Pass, QuorumAllReduce


class Operations(NamedTuple):
    """The worker's operations that a lease calls.

    Attributes:
        compute: Runs a gradient's pass, or queues it for the compute thread.
        reduce: Runs work of the kind "reduce" and returns its metrics.
        step: Likewise for the kind "step".
        costs: Runs work of the kind "block_costs" and returns its table, if any.
        confirms: The weights are on an accelerator, where `reduce` returns the checksum that `step` did not wait for.
        read_late: If set, a gradient's loss and norm2 come from this, some steps later; with True, those of all steps.
            It raises if one of them must not have been used.
    """

    compute: Callable[[Work, Pass], None]
    reduce: Callable[[Work], Mapping[str, float]]
    step: Callable[[Work], Mapping[str, float]]
    costs: Callable[[Work], Costs | None] = lambda work: None
    confirms: bool = False
    read_late: Callable[[bool], Sequence[Mapping[str, float]]] | None = None


class LeaseLoop:
    """Runs the leases of one process group.

    The lease's thread calls `run`, and owns all fields until it returns. The control thread calls the other methods.
    It may abandon `run`, which a collective can block forever, and then calls `close` first. The lease's thread changes
    the report and the replica only under the lock `_changing`, and never after `close`, so the two fit each other.

    Attributes:
        operations: May be replaced between leases.
    """

    def __init__(self, votes: QuorumAllReduce, operations: Operations) -> None:
        self.votes = votes
        self.operations = operations
        self._history = GroupHistory()
        self._changing = Lock()
        self._closed = False  # written only by the control thread
        self._error: BaseException | None = None
        self._plan: LeaseSteps | None = None
        self._problems: dict[str, float] = {}  # the metrics DIFFERS, FAILED_STEP and FAILED_BLOCK
        self._unread = 0  # the latest steps, whose metrics `read_late` has not returned

    @property
    def _rank(self) -> int:
        return self.votes.group.rank

    # -- the lease's thread -----------------------------------------------------------------------------------------

    def run(self) -> None:
        """Take the steps of the prepared lease. Raises what the group, the all-reduce or the optimizer raises."""
        terms = decode_terms(self.votes.group.broadcast(cast(bytes, self._lease.params.get(TERMS, b""))))
        with self._change():
            plan = self._plan = LeaseSteps(terms, self._history, self._started_s)
        try:
            while self._take_step(plan):
                if self.votes.stopping or plan.needs_engine:
                    break
        except ReplicasDiffer:
            self._problems[DIFFERS] = 1.0
        with self._change():
            self._read_late(plan, is_last=True)

    def _take_step(self, plan: LeaseSteps) -> bool:
        """Return False if every gradient has failed, so that there was no step."""
        votes = self.votes
        plan.load_costs(self._lease, self.operations.costs)
        with self._change():
            votes.open_step(plan.state.step + 1)
            votes.hang_s = plan.hang_s
            votes.stopping = plan.is_out_of_time(votes.opened_s) or self._is_cancelled()
            passes = self._add_passes(plan, plan.open_step())
        for work, own in passes:  # without the lock, since a single worker computes here and may hang
            self.operations.compute(work, own)
        reduced: dict[str, float] = {}
        counted = votes.reduce(
            plan.choose_rule(votes) if self.operations.read_late is None else plan.wait_for_all(),
            plan.active,
            partial(self._average, plan, reduced),
            skips_stalled=plan.terms.collective.skips_stalled,
            confirms=self.operations.confirms,
            replace=partial(self._reassign, plan) if plan.terms.settings.shared else None,
        )
        if not counted:
            return False
        with self._change():
            self._problems[FAILED_STEP] = plan.state.step + 1.0  # unless the step below returns
            plan.commit(votes, counted, reduced)
            plan.report.ranks = int(counted[0][1].metrics.get(RANKS, 0))
            metrics = self.operations.step(plan.describe_step(self._lease, self._rank))
            votes.checksum = None if self.operations.confirms else metrics["checksum"]
            votes.statistics = select_statistics(metrics)
            plan.finish_step(votes, counted, metrics, confirms=self.operations.confirms)
            del self._problems[FAILED_STEP]
            self._unread += self.operations.read_late is not None
            self._read_late(plan, is_last=False)
        return True

    def _read_late(self, plan: LeaseSteps, *, is_last: bool) -> None:
        if self.operations.read_late is None or not plan.report.steps:
            return
        self._problems[FAILED_STEP] = float(plan.state.step)  # until all steps are known to be valid
        for metrics in self.operations.read_late(is_last):
            plan.fill_in(-self._unread, metrics)
            self._unread -= 1
        if is_last:
            del self._problems[FAILED_STEP]

    def _add_passes(self, plan: LeaseSteps, blocks: Iterable[int]) -> list[tuple[Work, Pass]]:
        """Return this member's passes for these blocks."""
        passes = []
        for block in blocks:
            if plan.jobs[block].rank == self._rank:
                work = plan.describe_gradient(self._lease, block)
                passes.append((work, self.votes.add(block, is_retry=RETRY in work.params)))
        return passes

    def _reassign(self, plan: LeaseSteps) -> Rule | None:
        with self._change():
            blocks = plan.reassign(self.votes.ballots)
            for work, own in self._add_passes(plan, blocks):
                self.operations.compute(work, own)
        return Rule(self.votes.size) if blocks else None

    def _average(self, plan: LeaseSteps, reduced: dict[str, float], counted: Counted) -> None:
        work = plan.describe_sums({self._rank: self._lease}, counted)[self._rank]
        reduced |= self.operations.reduce(work)
        self.votes.checksum = reduced.get("checksum")

    @contextmanager
    def _change(self) -> Iterator[None]:
        with self._changing:
            if self._closed:
                raise ExchangeAborted("the process group is closed")
            try:
                yield
            except BaseException as error:
                self._error = error
                raise

    # -- the control thread -----------------------------------------------------------------------------------------

    def prepare(self, lease: Work, is_cancelled: Callable[[], bool] = bool) -> None:
        """Forget the previous lease. The new one ends with the first step that begins after it is cancelled."""
        self._lease = lease
        self._is_cancelled = is_cancelled
        self._plan = None
        self._problems = {}
        self._unread = 0
        self._started_s = self.votes.voted_s = perf_counter()
        self.votes.stopping = False
        self.votes.failed = None

    def close(self) -> BaseException | None:
        """Wait for an optimizer step in progress, and allow no further one. Return its error, if any."""
        self._closed = True
        limit_s = min(max(self.votes.hang_s, MIN_TIMEOUT_S), TIMEOUT_MAX)
        if not self._changing.acquire(timeout=limit_s):
            return BackwardTimeout(
                f"the optimizer step has taken over {limit_s:.3g} s; check it and the task for hangs"
            )
        self._changing.release()
        error = self._error
        self._error = None  # its frames hold the replica
        return error

    def finish(self) -> BaseException | None:
        """Drop the gradients of an open step. Return the error of this member's gradient, if one has failed."""
        self.votes.drop(keep=set())
        failed = self.votes.failed
        if failed is None:
            return None
        self._problems[FAILED_BLOCK] = float(failed.batch)
        return failed.error

    @property
    def metrics(self) -> dict[str, float]:
        """The metrics of the latest lease."""
        done = {STEPS: 0.0} if self._plan is None else self._plan.summarize(self._rank)
        return done | self._problems

    def encode_report(self) -> bytes:
        """Return the report of the latest lease; empty if it did not begin, or a step has failed or is unread."""
        if self._plan is None or FAILED_STEP in self._problems:
            return b""
        return encode_message(self._plan.make_report(self.votes.voted_s))
