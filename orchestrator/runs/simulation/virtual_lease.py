"""One lease on virtual workers: the counterpart of `LeaseLoop`, for all members at once, with seeded faults."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum, auto
from functools import cache, partial
from itertools import count, islice
from math import inf
from typing import NamedTuple, Protocol, cast

from ripieno._shared.ballots import Counted, Rule
from ripieno.orchestrator.engine.core.messages import FAILED_BLOCK, RESIDENT, RETRY, Cause, Counts, Failure, Ref, Work
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute, WorkFailed
from ripieno.orchestrator.engine.worker_pools.latency_models import Latency, hash_to_uniform
from ripieno.orchestrator.engine.worker_pools.simulated_pool import NON_FINITE, Faults
from ripieno.orchestrator.runs.simulation.virtual_votes import VirtualPass, VirtualVotes
from ripieno.orchestrator.train.strategy.balanced_dealing import Costs
from ripieno.orchestrator.train.strategy.lease_messages import CONNECTED, DIFFERS, FAILED_STEP, ID_BITS, encode_message
from ripieno.orchestrator.train.strategy.lease_steps import LeaseSteps, select_statistics
from ripieno.orchestrator.train.strategy.process_group_membership import ABSENT
from ripieno.orchestrator.train.strategy.step_replay_log import SUMMED
from ripieno.trainers.errors import ExchangeAborted, ReplicasDiffer
from ripieno.trainers.tensors.safetensors_encoding import Tensors

BROKEN = Failure(Cause.NETWORK, "the connection to another member has failed")
HUNG = Failure(Cause.TIMEOUT, "a gradient has exceeded its time limit")

BACKWARD_SHARE = 2 / 3
"""Fraction of a gradient's time spent in the backward pass."""

REPLICA = ("weights", "state")


@dataclass(frozen=True, slots=True)
class StepFaults:
    """The faults inside a lease. Probabilities are in [0, 1].

    Those of `Faults` apply as well: `crash`, `hang`, `slow` and `non_finite` to each gradient, and `lost` and
    `duplicate` to each member's answer. Unlike these, they also hit all work outside of leases.

    Attributes:
        crash_before_sum: Probability that a member dies while it computes a gradient.
        crash_in_sum: Probability that a member dies during a sum, so that nobody takes the step.
        crash_after_sum: Probability that a member dies after a step's last collective, so that the others take it.
        split: Probability that this collective completes on only some members, which end up one step ahead.
        hang: Probability that a gradient exceeds its time limit.
        stall: Probability that a backward pass which overlaps with the sum stalls, for `stall_s`.
        lost_report: Probability that the answer with a lease's report is lost.
    """

    crash_before_sum: float = 0.0
    crash_in_sum: float = 0.0
    crash_after_sum: float = 0.0
    split: float = 0.0
    hang: float = 0.0
    stall: float = 0.0
    stall_s: float = 10.0
    lost_report: float = 0.0


class Draw(IntEnum):
    """The independent random numbers of a gradient or a step."""

    DURATION = auto()
    SLOW = auto()
    CRASH = auto()
    MOMENT = auto()
    HANG = auto()
    NON_FINITE = auto()
    STALL = auto()
    SUM = auto()
    STEP = auto()
    CRASH_IN_SUM = auto()
    CRASH_AFTER_SUM = auto()
    SPLIT = auto()
    MEMBER = auto()


class Store(Protocol):
    """The part of `Values` that virtual leases use."""

    def put(self, ref: Ref, value: Tensors) -> None: ...

    def get(self, ref: Ref) -> Tensors: ...

    def release(self, refs: Collection[Ref]) -> None: ...


class Cluster(NamedTuple):
    """The surroundings of virtual leases.

    Attributes:
        execute: Runs each member's work of the kinds "gradient", "reduce" and "step", on `values`.
        confirms: The weights are on accelerators; see `Operations.confirms`.
        crash: Makes a worker die at a time.
        backward_share: The fraction of a gradient's time that can overlap with the sum.
        shares_replica: Only the first member sums and steps, on a replica that all use.
    """

    execute: Execute
    values: Store
    seed: int
    latency: Latency
    faults: Faults
    step_faults: StepFaults
    confirms: bool
    crash: Callable[[str, float], None]
    backward_share: float
    shares_replica: bool


class Ending(NamedTuple):
    """The state in which a member ends its lease. One that is lost has only a failure."""

    failure: Failure | None
    metrics: Mapping[str, float] = {}
    report: bytes = b""
    replica: Mapping[str, Tensors] = {}


class VirtualLease:
    """Takes a lease's steps one at a time. Unless they share one, the members have a replica each.

    Args:
        leases: The members' work items, in order of rank.

    Attributes:
        endings: By rank. The lease is over once all members have one.
    """

    def __init__(self, cluster: Cluster, leases: Sequence[Work], plan: LeaseSteps, votes: VirtualVotes) -> None:
        self.votes = votes
        self.endings: dict[int, Ending] = {}
        self._cluster = cluster
        self._leases = dict(enumerate(leases))
        self._plan = plan
        self._replicas = [{part: lease.inputs[part] for part in REPLICA} for lease in leases]
        if cluster.shares_replica:
            self._replicas = self._replicas[:1] * len(leases)
        self._numbers = [int(lease.place.worker.rpartition("-")[2]) for lease in leases]  # as `Latency` knows them
        self._common = {name: ref for name, ref in leases[0].inputs.items() if name not in REPLICA}
        self._gradients: dict[int, Ref] = {}  # of the open step, by work id
        self._made: set[Ref] = set()  # the values that this lease must release
        self._ids = count((leases[0].id + 2 << ID_BITS) - 1, -1)  # of sums and steps, above those of the gradients
        votes.compute = self._compute
        votes.stopping = False
        for member in votes.members:
            member.failed = None

    def take_step(self, is_cancelled: bool) -> None:
        """Run the next step to its end on the clock of the votes, and end the lease if it is the last."""
        try:
            if self._take_step(is_cancelled) and not (self.votes.stopping or self._plan.needs_engine):
                return
            self._end(self._leases, None)
        except ReplicasDiffer:
            self._end(self._leases, None, {DIFFERS: 1.0})
        except ExchangeAborted:
            if self.votes.hung is not None:
                rank, own = self.votes.hung
                own.failure = HUNG
                self.votes.members[rank].failed = own
            self._end(self._leases, BROKEN)
        for member in self.votes.members:
            member.drop_passes(self.votes.now_s)
        self._cluster.values.release(self._made)

    def _take_step(self, is_cancelled: bool) -> bool:
        """Return False if every gradient has failed, so that there was no step."""
        plan = self._plan
        votes = self.votes
        plan.load_costs(self._leases[0], self._compute_costs)
        votes.opened_s = votes.now_s
        votes.stopping = plan.is_out_of_time(votes.opened_s) or is_cancelled
        self._start_gradients(plan.open_step())
        reduced: dict[str, float] = {}
        counted = votes.reduce(
            plan.choose_rule(votes),
            plan.active,
            partial(self._average, reduced),
            skips_stalled=plan.terms.collective.skips_stalled,
            confirms=self._cluster.confirms,
            replace=self._reassign if plan.terms.settings.shared else None,
        )
        if not counted:
            return False
        self._draw_faults_after_sum()
        plan.commit(votes, counted, reduced)
        metrics = self._step(counted)
        plan.finish_step(votes, counted, metrics, confirms=self._cluster.confirms)
        return True

    # -- gradients --------------------------------------------------------------------------------------------------

    def _start_gradients(self, blocks: Iterable[int]) -> None:
        hang_s = self._plan.hang_s
        for block in blocks:
            rank = self._plan.jobs[block].rank
            work = self._plan.describe_gradient(self._leases[rank], block)
            work = work._replace(inputs={**self._common, "weights": self._replicas[rank]["weights"]})
            self.votes.add(rank, self._draw_pass(rank, work, block, hang_s))

    def _compute_costs(self, work: Work) -> Costs | None:
        outputs, _ = self._cluster.execute(work._replace(counts=Counts.ASIDE))
        costs = self._cluster.values.get(outputs["costs"])["blocks"].numpy() if outputs else None
        self._cluster.values.release(outputs.values())
        return costs

    def _reassign(self) -> Rule | None:
        blocks = self._plan.reassign(self.votes.ballots)
        if not blocks:
            return None
        self._start_gradients(blocks)
        return Rule(self.votes.size)

    def _draw_pass(self, rank: int, work: Work, block: int, hang_s: float) -> VirtualPass:
        votes = self.votes
        faults = self._cluster.faults
        step_faults = self._cluster.step_faults
        started_s = max(votes.now_s, votes.members[rank].free_s)
        duration_s = self._draw_seconds("gradient", rank, work.id, Draw.DURATION, started_s)
        if self._happens(faults.slow, work.id, Draw.SLOW):
            duration_s *= faults.slow_factor
        if self._happens(max(faults.crash, step_faults.crash_before_sum), work.id, Draw.CRASH):
            self._crash(rank, started_s + duration_s * self._draw(work.id, Draw.MOMENT))
        if self._happens(max(faults.hang, step_faults.hang), work.id, Draw.HANG):
            duration_s = 2 * hang_s
        ended_s = started_s + duration_s
        own = VirtualPass(work, block, RETRY in work.params, votes.opened_s, started_s, ended_s, ended_s, hang_s)
        if cast("Mapping[str, bool]", work.params[RESIDENT])["overlap"]:
            own.ready_s -= self._cluster.backward_share * duration_s
            own.ended_s += step_faults.stall_s * self._happens(step_faults.stall, work.id, Draw.STALL)
        return own

    def _compute(self, rank: int, own: VirtualPass) -> None:
        faults = self._cluster.faults
        work = own.work
        try:
            outputs, metrics = self._execute(work)
        except WorkFailed as error:
            own.failure = error.failure
            if error.failure.cause in ABSENT:
                self._fail(rank, error.failure)
            return
        self._gradients[work.id] = outputs["gradient"]
        own.metrics = dict(metrics)
        if own.is_streamed:
            own.metrics["backward_s"] = own.ended_s - own.ready_s
        is_exposed = not faults.non_finite_workers or work.place.worker in faults.non_finite_workers
        if is_exposed and self._happens(faults.non_finite, work.id, Draw.NON_FINITE):
            if own.is_streamed:
                own.backward_failure = NON_FINITE
            else:
                own.failure = NON_FINITE

    # -- the sum and the step ---------------------------------------------------------------------------------------

    def _average(self, reduced: dict[str, float], counted: Counted) -> None:
        votes = self.votes
        shares = self._cluster.shares_replica
        may_stall = not shares or self._cluster.step_faults.stall > 0
        sums = self._plan.describe_sums(self._leases if may_stall else {0: self._leases[0]}, counted)
        votes.await_backward({rank: cast(float, work.params.get("stall_s", inf)) for rank, work in sums.items()})
        key = next(self._ids)
        duration_s = self._draw_seconds("reduce", 0, key, Draw.SUM)
        if self._happens(self._cluster.step_faults.crash_in_sum, key, Draw.CRASH_IN_SUM):
            self._crash(self._draw_rank(key), votes.now_s + duration_s * self._draw(key, Draw.MOMENT))
        votes.advance(votes.now_s + duration_s)
        for rank, work in islice(sums.items(), 1 if shares else None):
            try:
                _, metrics = self._execute(work)
            except WorkFailed as error:
                self._fail(rank, error.failure)
                continue
            votes.members[rank].checksum = metrics.get("checksum")
            reduced |= metrics
        reduced.setdefault("gradient_bytes", self._plan.state.exchange.gradient_bytes)
        votes.advance(votes.now_s)

    def _draw_faults_after_sum(self) -> None:
        faults = self._cluster.step_faults
        key = next(self._ids)
        if self._happens(faults.crash_after_sum, key, Draw.CRASH_AFTER_SUM):
            rank = self._draw_rank(key)
            self._crash(rank, self.votes.now_s)
            self.endings[rank] = Ending(Failure(Cause.LOST_WORKER, "it has crashed"))
        if self._happens(faults.split, key, Draw.SPLIT):
            behind = [rank for rank in self._leases if self._draw(key, Draw.SPLIT, rank) < 0.5]
            if behind:
                self._end(behind, BROKEN)
                self.votes.broken_s = self.votes.now_s

    def _step(self, counted: Counted) -> Mapping[str, float]:
        """Step the replica of each member that has the mean. Return the metrics of the first."""
        plan = self._plan
        votes = self.votes
        work_ids = [plan.jobs[gradient.batch].id for _, gradient in counted]
        gradients = {f"gradient.{index}": self._gradients[work_id] for index, work_id in enumerate(work_ids)}
        unused = set(self._gradients.values())
        self._gradients = {}
        answers: list[Mapping[str, float]] = []
        no_slice = dict.fromkeys(SUMMED, 0.0)  # the statistics of a member that leaves the step to another
        for rank, lease in self._leases.items():
            if rank in self.endings:
                continue
            if answers and self._cluster.shares_replica:
                votes.members[rank].statistics = no_slice
                continue
            work = plan.describe_step(lease, rank)
            if self._cluster.shares_replica:
                work = work._replace(params={**work.params, "rank": 0, "size": 1})
            try:
                inputs = ChainMap(self._replicas[rank], gradients)
                outputs, metrics = self._execute(work._replace(id=next(self._ids), inputs=inputs))
            except WorkFailed as error:
                self._fail(rank, error.failure, {FAILED_STEP: float(work.round)})
                continue
            unused.update(self._replicas[rank].values())
            self._replicas[rank] |= {part: outputs[f"{RESIDENT}_{part}"] for part in REPLICA}
            votes.members[rank].checksum = None if self._cluster.confirms else metrics["checksum"]
            votes.members[rank].statistics = select_statistics(metrics)
            answers.append(metrics)
        self._cluster.values.release(unused & self._made)
        self._made -= unused
        if not answers:
            raise ExchangeAborted("no member has taken the step")
        votes.now_s += self._draw_seconds("step", 0, next(self._ids), Draw.STEP)
        return {**answers[0], "members": len(self._leases)}

    def _execute(self, work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        outputs, metrics = self._cluster.execute(work)
        self._made.update(outputs.values())
        return outputs, metrics

    # -- the end ----------------------------------------------------------------------------------------------------

    def _crash(self, rank: int, time_s: float) -> None:
        self._cluster.crash(self._leases[rank].place.worker, time_s)
        self.votes.broken_s = min(self.votes.broken_s, time_s)

    def _fail(self, rank: int, failure: Failure, problems: Mapping[str, float] = {}) -> None:
        """End a member's lease with an error of its own, which breaks the group."""
        self.votes.broken_s = self.votes.now_s
        if failure.cause in ABSENT:
            self.endings[rank] = Ending(failure)
        elif FAILED_STEP in problems:  # its replica is partly updated, so it has no report
            self.endings[rank] = Ending(failure, self._plan.summarize(rank) | dict(problems))
        else:
            self._end([rank], failure)

    def _end(self, ranks: Iterable[int], failure: Failure | None, problems: Mapping[str, float] = {}) -> None:
        """End the lease of those of these members that are still running, after the steps so far."""
        ranks = [rank for rank in ranks if rank not in self.endings]
        if not ranks:
            return
        report = encode_message(self._plan.make_report(self.votes.voted_s))
        get_value = cache(self._cluster.values.get)
        for rank in ranks:
            metrics = self._plan.summarize(rank) | dict(problems)
            own_failure = None
            if (failed := self.votes.members[rank].failed) is not None:
                metrics[FAILED_BLOCK] = float(failed.batch)
                own_failure = failed.failure
            if failure is None and not (own_failure and own_failure.cause is Cause.BAD_REPLY):
                metrics[CONNECTED] = 1.0
            replica = {part: get_value(ref) for part, ref in self._replicas[rank].items()}
            self.endings[rank] = Ending(own_failure or failure, metrics, report, replica)

    # -- random numbers ---------------------------------------------------------------------------------------------

    def _draw(self, *keys: int) -> float:
        return hash_to_uniform(self._cluster.seed, *keys)

    def _happens(self, probability: float, key: int, draw: Draw) -> bool:
        return probability > 0 and self._draw(key, draw) < probability

    def _draw_rank(self, key: int) -> int:
        return int(self._draw(key, Draw.MEMBER) * len(self._leases))

    def _draw_seconds(self, kind: str, rank: int, key: int, draw: Draw, started_s: float = 0.0) -> float:
        at_s = max(started_s, self.votes.now_s)
        return self._cluster.latency.seconds(kind, self._numbers[rank], at_s, self._draw(key, draw))
