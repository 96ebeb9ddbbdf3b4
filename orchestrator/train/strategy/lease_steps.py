"""The steps of a lease: the batches that each member computes, the work that it runs, and the report.

Every member runs a copy on the same votes, so all copies stay equal.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from math import inf, sqrt
from typing import NamedTuple

from msgspec.structs import replace

from ripieno._shared.ballots import Ballot, Counted, Rule, Votes
from ripieno._shared.pass_sizes import read_pass_sizes
from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.core.messages import (
    FASTEST,
    GRADIENTS_DONE,
    NONE,
    RETRY,
    STEPS,
    GradientTimes,
    Json,
    Work,
    make_resident_ref,
)
from ripieno.orchestrator.train.backup_workers.fixed_batch_deadline import FixedBatchDeadline
from ripieno.orchestrator.train.strategy import step_replay_log, worker_requests
from ripieno.orchestrator.train.strategy.all_reduce_state import UNKNOWN_CHECKSUM, LoggedStep
from ripieno.orchestrator.train.strategy.balanced_dealing import BLOCK_COSTS, BalancedDealer, Costs
from ripieno.orchestrator.train.strategy.block_dealing import Share
from ripieno.orchestrator.train.strategy.gradient_statistics import compute_signals
from ripieno.orchestrator.train.strategy.lease_messages import ID_BITS, Report, Terms
from ripieno.orchestrator.train.strategy.step_driver import StepClock, StepDriver, StepRecord
from ripieno.orchestrator.train.strategy.step_reporting import StepReporter
from ripieno.orchestrator.train.strategy.sync_training_settings import GlobalBatch
from ripieno.orchestrator.train.strategy.training_progress import Progress
from ripieno.orchestrator.train.strategy.training_state import Gradient

PER_GRADIENT = ("epoch", "block", "chance", "upcoming", RETRY)

SLICED = ("slice_norm2", "effective_learning_rate", *step_replay_log.SUMMED)
"""Metrics of a step that each member computes on its own slice of the weights. Its ballots carry them."""


class Job(NamedTuple):
    """A gradient to compute. It may overlap with the all-reduce if it is its worker's last one."""

    id: int
    rank: int
    is_last: bool
    upcoming: Sequence[int]


@dataclass
class GroupHistory:
    """The facts that pass from one lease of a process group to the next.

    Attributes:
        gradients, metrics: Those of the latest step.
        lr_ratio: The effective over the nominal learning rate, as last measured.
        running_s: The age of each rank's dropped gradient at the end of that step.
    """

    driver: StepDriver | None = None
    balancer: BalancedDealer | None = None
    gradients: list[Gradient] = field(default_factory=list)
    metrics: Mapping[str, float] = field(default_factory=dict)
    lr_ratio: float = 0.0
    running_s: dict[int, float] = field(default_factory=dict)


class LeaseSteps:
    """Deals the batches of each step, and accounts for those that were counted.

    A step calls `load_costs`, `open_step`, `choose_rule`, `describe_sums`, `commit`, `describe_step` and `finish_step`.

    Args:
        history: Modified in place.
        started_s: When the lease began, on the clock of the votes.

    Attributes:
        jobs: The gradients of the open step, by block.
        report: The steps so far.
    """

    def __init__(self, terms: Terms, history: GroupHistory, started_s: float) -> None:
        self.terms = terms
        self.state = terms.state
        self.report = Report(terms.state)
        self.jobs: dict[int, Job] = {}
        self._progress = Progress(terms.settings, terms.state)
        self._history = history
        self._started_s = started_s
        self._ranks = {worker: rank for rank, worker in enumerate(terms.members)}
        self._busy = set(terms.busy)
        self._driver = history.driver = history.driver or _make_driver(terms)
        if terms.collective.balances and history.balancer is None:
            history.balancer = BalancedDealer(terms.members, terms.settings.prefetch)
        self._driver.times = terms.state.exchange
        gradients = max(len(terms.members), terms.settings.workers if terms.settings.shared else 0)
        self._reporter = StepReporter(self.report, started_s, gradients)
        self._done = [0] * len(terms.members)  # finished gradients, by rank
        self._fastest_s = [inf] * len(terms.members)
        self._committed = LoggedStep([])
        self._weights = make_resident_ref(self.state.next_id, "weights")
        self.state.next_id = (self.state.next_id + 1) << ID_BITS

    # -- the gradients ----------------------------------------------------------------------------------------------

    def load_costs(self, lease: Work, compute: Callable[[Work], Costs | None]) -> None:
        """Have `compute` run the work that finds the costs of the next step's blocks, if they are not known yet."""
        settings = self.terms.settings
        balancer = self._history.balancer
        if balancer is None or settings.shared is None:
            return
        for epoch in balancer.list_missing_epochs(self.state.blocks, settings.shared.round_up(len(self._list_free()))):
            params = {"epoch": epoch, "batch_size": settings.batch_size, "drop_last": settings.drop_last}
            balancer.add_costs(epoch, compute(self._make_work(lease, BLOCK_COSTS, params)))

    def open_step(self) -> list[int]:
        """Assign the next step's blocks, and return them."""
        state = self.state
        members = self.terms.members
        shared = self.terms.settings.shared
        dealer = self._progress.dealer
        self.jobs = {}
        if shared is not None:
            for share in self._divide(shared):
                self._add(state.blocks.take(state.next_id)[0].first, share)
            return list(self.jobs)
        for worker in dealer.deal(sorted(members, key=lambda name: name not in state.in_time)):
            if dealer.needs_blocks:
                self._add(state.blocks.take_queued(state.next_id, worker)[0].first, Share(worker))
            else:
                state.blocks.release_queues([worker])
        return list(self.jobs)

    def _list_free(self) -> list[str]:
        """Return the members that are not computing a dropped gradient, or all if there are none."""
        return [worker for worker in self.terms.members if worker not in self._busy] or self.terms.members

    def _divide(self, shared: GlobalBatch) -> list[Share]:
        free = self._list_free()
        balancer = self._history.balancer
        if balancer is None:
            return self._progress.dealer.divide_global_batch(shared, free)
        self.state.batches.num_workers = len(free)
        return balancer.divide(self.state.blocks, shared.round_up(len(free)), [self._ranks[worker] for worker in free])

    def reassign(self, ballots: Sequence[Ballot]) -> list[int]:
        """Give the blocks of a fixed global batch that are not ready to other members, and return those blocks."""
        members = self.terms.members
        in_flight = self.state.blocks.in_flight
        owners = self._driver.reassign_gradients(ballots, {block: job.rank for block, job in self.jobs.items()})
        for block, rank in owners.items():
            in_flight[self.state.next_id] = in_flight.pop(self.jobs[block].id)
            self._add(block, Share(members[rank], is_last=False))
        return list(owners)

    def _add(self, block: int, share: Share) -> None:
        self.jobs[block] = Job(self.state.next_id, self._ranks[share.worker], share.is_last, share.upcoming)
        self.state.next_id += 1

    def describe_gradient(self, lease: Work, block: int) -> Work:
        """Return the work that computes a block of the open step, for the member that runs this `lease`."""
        params = self._list_gradient_params(block)
        late = self.terms.settings.late
        return Work(self.jobs[block].id, self.state.step + 1, "gradient", lease.inputs, params, lease.place, late=late)

    def _list_gradient_params(self, block: int) -> dict[str, Json]:
        job = self.jobs[block]
        blocks = self.state.blocks
        worker = self.terms.members[job.rank]
        overlap = job.is_last and worker_requests.may_overlap(self.state, worker, len(self.terms.members))
        params = worker_requests.describe_leased_gradient(
            self.terms.settings, self.state, worker, blocks.in_flight[job.id], overlap
        )
        if job.upcoming:
            params["upcoming"] = [divmod(upcoming, blocks.per_epoch) for upcoming in job.upcoming]
        return params

    @property
    def active(self) -> int:
        """The number of members that have a block of the open step."""
        return len({job.rank for job in self.jobs.values()})

    @property
    def hang_s(self) -> float:
        """The time after which a gradient counts as hung."""
        return self.terms.collective.get_hang_s(self._driver.times.longest_s)

    def is_out_of_time(self, opened_s: float) -> bool:
        """Return whether a step that begins at this time is expected to outlast the lease."""
        return opened_s + self._driver.times.round_s - self._started_s >= self.terms.seconds

    # -- the rule and the sum ---------------------------------------------------------------------------------------

    def choose_rule(self, votes: Votes) -> Rule:
        """Return the rule of the open step. It may take a vote, and it does not change the report."""
        rule = self._ask_driver(votes)
        balancer = self._history.balancer
        if balancer is None:
            return rule
        return self._driver.watch_parts(rule, partial(balancer.read_parts, per_epoch=self.state.blocks.per_epoch))

    def wait_for_all(self) -> Rule:
        """Return the rule of the open step without asking the quorum, whose statistics a late reader lacks."""
        return self._driver.wait_for_all(self.state.step + 1, self.active, "the run has one worker")

    def _ask_driver(self, votes: Votes) -> Rule:
        driver = self._driver
        step = self.state.step + 1
        active = self.active
        if (rule := driver.recall(step, active, votes.ballots)) is not None:
            return rule
        votes.poll(driver.needed_results)
        signals = {} if driver.note.timing is None else self._compute_signals(votes.ballots)
        rule = driver.decide(step, active, votes.ballots, votes.take_late(), signals)
        votes.note = driver.note
        return rule

    def _compute_signals(self, ballots: Sequence[Ballot]) -> dict[str, float]:
        history = self._history
        slices = [ballot.statistics for ballot in ballots]
        metrics = step_replay_log.combine_statistics({**history.metrics, **slices[0]}, slices)
        if "effective_learning_rate" in metrics and metrics["learning_rate"]:
            history.lr_ratio = metrics["effective_learning_rate"] / metrics["learning_rate"]
        state = replace(self.state, gradients=history.gradients, lr_ratio=history.lr_ratio)
        return compute_signals(state, self.terms.settings, metrics)

    def describe_sums(self, leases: Mapping[int, Work], counted: Counted) -> dict[int, Work]:
        """Return the work that averages the counted gradients, for each rank that runs one of these leases."""
        samples = [gradient.metrics["samples"] for _, gradient in counted]
        weights = [gradient.metrics.get("weight", gradient.metrics["samples"]) for _, gradient in counted]
        dtype = self.terms.collective.dtype
        common: dict[str, Json] = {"samples": samples, "weights": weights if any(weights) else samples, "dtype": dtype}
        own: dict[int, list[Json]] = {rank: [] for rank in leases}
        params = {rank: {**common, "own": own[rank]} for rank in leases}
        for position, (rank, gradient) in enumerate(counted):
            if rank in leases:
                own[rank].append([position, self.jobs[gradient.batch].id])
                if (stall_s := self._driver.choose_stall_s(gradient, counted)) is not None:
                    params[rank]["stall_s"] = stall_s
        return {rank: self._make_work(lease, "reduce", params[rank]) for rank, lease in leases.items()}

    # -- the optimizer step -----------------------------------------------------------------------------------------

    def commit(self, votes: Votes, counted: Counted, reduced: Mapping[str, float]) -> None:
        """Use the blocks of the counted gradients, once all members have their mean. `reduced` are its metrics."""
        state = self.state
        members = self.terms.members
        self.report.reduce_s.append(votes.read_clock_s() - votes.met_s)
        if any(self.jobs[gradient.batch].rank != rank for rank, gradient in counted):
            raise ValueError("Task.sample_costs returns different costs on different workers. Make them equal")
        blocks = [gradient.batch for _, gradient in counted]
        template = self._list_gradient_params(blocks[0])
        state.gradients = [
            Gradient.from_metrics(self.jobs[item.batch].id, members[rank], NONE, item.metrics, state.scale.scale)
            for rank, item in counted
        ]
        state.in_time = dict.fromkeys(gradient.worker for gradient in state.gradients)
        state.suspects = {worker: None for worker in state.suspects if worker not in state.in_time}
        state.requested = dict.fromkeys(members[job.rank] for job in self.jobs.values())
        used = set(blocks)
        for block, job in self.jobs.items():
            if block not in used and job.rank not in votes.missed:  # it was not begun, or it failed
                state.blocks.release(job.id)
        self._progress.dealer.use()
        params = worker_requests.describe_replica_step(self.terms.settings, state, self._progress.is_lawa_due)
        params |= {"gradients": [], "mean_norm2": reduced.get("mean_norm2")}
        shared = {name: value for name, value in template.items() if name not in PER_GRADIENT}
        divided = {item.batch: sizes for _, item in counted if (sizes := read_pass_sizes(item.metrics))}
        self._committed = LoggedStep([], params, UNKNOWN_CHECKSUM, blocks=blocks, gradient=shared, pass_sizes=divided)
        state.exchange.gradient_bytes = reduced["gradient_bytes"]
        for rank in sorted(votes.stalled):
            self._note_stall(members[rank])

    def _note_stall(self, worker: str) -> None:
        self.state.exchange.warn(
            Warn.RECOVERED.text(f"{worker} is skipped in step {self.state.step + 1}: its backward pass has stalled")
        )
        if not self.terms.settings.waits_for_retries:  # in case the batch is the cause, count only whole passes once
            self.state.suspects |= dict.fromkeys(self.terms.members)

    def describe_step(self, lease: Work, rank: int) -> Work:
        """Return the work that takes the committed step, for the member that runs this `lease`."""
        params = self._committed.params or {}
        return self._make_work(lease, "step", {**params, "rank": rank, "size": len(self.terms.members), "inner": []})

    def finish_step(self, votes: Votes, counted: Counted, metrics: Mapping[str, float], *, confirms: bool) -> None:
        """Record that the optimizer has taken the committed step, with these metrics.

        Args:
            confirms: The checksum in the metrics is that of the weights before the step, which a vote has confirmed.
        """
        step = self._committed
        history = self._history
        if confirms:
            step.checksum = metrics["checksum"]
        elif self.report.steps:  # this step's votes have confirmed the previous one
            self.report.steps[-1].checksum = history.metrics["checksum"]
        history.gradients = self.state.gradients
        history.metrics = {name: value for name, value in metrics.items() if name not in SLICED}
        self.report.steps.append(step)
        self.report.rows.append(self._progress.advance(step.name_outputs(self._weights), history.metrics))
        self._progress.publish()
        clock = StepClock(votes.opened_s, votes.met_s, votes.read_clock_s())
        self._report_step(self._driver.record(clock, len(self.jobs), counted, votes.take_late()))
        votes.note = self._driver.note
        ballots = enumerate(votes.ballots)
        history.running_s = {rank: ballot.busy_s for rank, ballot in ballots if ballot.behind or ballot.pending}
        self._busy = {self.terms.members[rank] for rank in history.running_s}

    def fill_in(self, index: int, metrics: Mapping[str, float]) -> None:
        """Give a step of the report the loss and norm2 of its only gradient, which were unknown in `finish_step`."""
        row = self.report.rows[index]
        known = {"loss": metrics["loss"], "gradient_norm": sqrt(metrics["norm2"])}
        self.report.rows[index] = row._replace(metrics={**row.metrics, **known})
        self.state.signals["loss"] = metrics["loss"]

    def _report_step(self, record: StepRecord) -> None:
        self._reporter.add(self._label_costs(record))
        late = [(rank, gradient) for rank, gradient, _ in record.late]
        for rank, gradient in (*record.counted, *late):
            if gradient.metrics:
                self._done[rank] += 1
                self._fastest_s[rank] = min(self._fastest_s[rank], gradient.duration_s)
        if self._history.balancer is not None:
            projected_s = self._driver.take_over.project_parts(record.late)
            self._history.balancer.observe(record.counted, self.state.blocks.per_epoch, projected_s)
        elif self.terms.settings.shared:
            for rank, gradient in record.counted:
                self.state.exchange.gradient_s[self.terms.members[rank]] = gradient.duration_s

    def _label_costs(self, record: StepRecord) -> StepRecord:
        if self._history.balancer is None:
            return record
        label = partial(self._history.balancer.label_cost, per_epoch=self.state.blocks.per_epoch)
        counted = [(rank, label(gradient)) for rank, gradient in record.counted]
        late = [item._replace(gradient=label(item.gradient)) for item in record.late]
        return record._replace(counted=counted, late=late)

    def _make_work(self, lease: Work, kind: str, params: Mapping[str, Json]) -> Work:
        common = {name: lease.params[name] for name in ("model", "timeout_s")}
        params = {**common, **params, "version": self.state.step}
        return Work(lease.id, self.state.step + 1, kind, {}, params, lease.place, lease.counts)

    # -- the end ----------------------------------------------------------------------------------------------------

    @property
    def needs_engine(self) -> bool:
        """True if the lease must end after the latest step."""
        return (
            len(self.report.steps) >= self.terms.steps
            or self._progress.is_checkpoint_due
            or self._progress.is_evaluation_due
            or self.terms.collective.is_audit_due(self.state.step)
        )

    def summarize(self, rank: int) -> dict[str, float]:
        """Return the metrics of a member's lease so far."""
        metrics = {STEPS: float(len(self.report.steps))}
        if self._done[rank]:
            metrics |= {GRADIENTS_DONE: float(self._done[rank]), FASTEST: self._fastest_s[rank]}
        return metrics

    def make_report(self, now_s: float) -> Report:
        """Return the report of the steps so far. The blocks of a step that was not committed are unused in it."""
        members = self.terms.members
        blocks = self.state.blocks
        if open_jobs := [job for job in self.jobs.values() if job.id in blocks.in_flight]:
            blocks = deepcopy(blocks)
            for job in open_jobs:
                blocks.release(job.id, members[job.rank])
        self._reporter.flush()
        running = [
            GradientTimes(members[rank], self.state.step, now_s - self._started_s, age_s, is_late=True)
            for rank, age_s in self._history.running_s.items()
        ]
        last_blocks = {members[job.rank]: block for block, job in self.jobs.items()}
        return replace(
            self.report, state=replace(self.state, blocks=blocks), times=self.report.times + running, blocks=last_blocks
        )


def select_statistics(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return those metrics of a member's optimizer step that its next ballots carry."""
    return {name: metrics[name] for name in SLICED if name in metrics}


def _make_driver(terms: Terms) -> StepDriver:
    collective = terms.collective
    name = collective.quorum
    quorum = FixedBatchDeadline() if collective.replaces_stalled else make_quorum(name, **collective.quorum_options)
    return StepDriver(
        quorum,
        terms.members,
        collective.seed,
        waits_for_retries=terms.settings.waits_for_retries,
        skips_stalled=collective.skips_stalled,
        is_batch_fixed=terms.settings.shared is not None,
    )
