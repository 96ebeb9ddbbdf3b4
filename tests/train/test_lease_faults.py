"""Leases under seeded faults, on virtual workers. A seed reproduces its run exactly."""

from __future__ import annotations

from collections import Counter
from functools import cache, partial
from random import Random

import pytest

from ripieno.orchestrator.engine.core.messages import LEASE, STEPS, Cause
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, LogNormal, ShiftedExponential
from ripieno.orchestrator.engine.worker_pools.simulated_pool import LOST, Faults
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runs.simulation.virtual_lease import HUNG, StepFaults
from ripieno.orchestrator.train.strategy import lease_steps
from ripieno.orchestrator.train.strategy.step_driver import StepClock, StepDriver
from tests.support.symbolic_training import BLOCKS_PER_EPOCH, SymbolicArithmetic
from tests.support.virtual_all_reduce import QUICK, Simulation, make_spec

pytestmark = pytest.mark.simulation


EPOCHS = 2
STALL_S = 40.0

OPTIONS = [
    {"quorum": "dynamic"},
    {"quorum": {"static": {"k": 2}}},
    {"quorum": "full", "checkpoints": {"every": {"rounds": 5}}},
    {"quorum": "dynamic", "gradients_per_round": 6},
    {"quorum": "dbw", "learning_rate_schedule": {"name": "CosineAnnealingLR", "T_max": "100%"}},
    {"quorum": {"static": {"k": 2}}, "late": "interrupt", "micro_batch_size": 50},
    {"quorum": "full", "gradients_per_round": 4},
    {"quorum": "rate", "evaluate_every": {"rounds": 7}},
    {"quorum": "dynamic", "gradients_per_round": 12, "balance": True},
    {"quorum": "adasync", "wait_for_retries": False},
]


@cache
def get_spec(option, workers, snapshot_s):
    return make_spec(snapshot_s, workers=workers, min_workers=1, epochs=EPOCHS, **OPTIONS[option])


class Scenario:
    """The run of a seed. Each kind of fault is present in about half of the seeds."""

    def __init__(self, seed, has_nan=True):
        draw = Random(seed)

        def sometimes(probability):
            return draw.choice([0.0, probability])

        workers = draw.choice([2, 3, 4, 4, 6])
        mean_s = draw.choice([0.03, 0.2, 1.0])
        length_s = 2 * mean_s * EPOCHS * BLOCKS_PER_EPOCH / workers
        names = [f"worker-{number}" for number in range(workers)]
        gone = draw.sample(names, draw.choice([0, 1, workers]))
        gone_s = draw.uniform(0, length_s)
        self.spec = get_spec(seed % len(OPTIONS), workers, draw.choice([1.0, 1000.0]))
        self.faults = Faults(
            crash=sometimes(0.002),
            duplicate=sometimes(0.05),
            slow=sometimes(0.05),
            non_finite=sometimes(0.04) * has_nan if workers > 3 else 0.0,
            non_finite_workers=[draw.choice(names[1:])],
            leaves=[(gone_s, name) for name in gone],
            joins=[(gone_s + draw.uniform(0.1, 2), name) for name in gone],
        )
        self.step_faults = StepFaults(
            crash_before_sum=sometimes(0.01),
            crash_in_sum=sometimes(0.03),
            crash_after_sum=sometimes(0.04),
            split=sometimes(0.06),
            stall=sometimes(0.02),
            stall_s=STALL_S,
            hang=sometimes(0.003),
            lost_report=sometimes(0.05),
        )
        latency = Latency(
            draw.choice([ShiftedExponential(0.5, mean_s), LogNormal(0.1, mean_s)]),
            factors={draw.randrange(workers): draw.choice([1.0, 3.0])},
            by_kind={**dict.fromkeys(QUICK, Constant(mean_s / 20)), "reduce": ShiftedExponential(0.3, mean_s / 4)},
        )
        leases = {"step_faults": self.step_faults, "confirms": draw.random() < 0.25}
        self.kills = [(draw.uniform(0, length_s), draw.random() < 0.5) for _ in range(draw.randrange(3))]
        self.world = Simulation(
            self.spec, seed, self.faults, latency=latency, leases=leases, arithmetic=SymbolicArithmetic
        )


class WatchedDriver:
    """The driver of rank 0, and that of a member whose clock runs differently. Both must choose the same rules."""

    def __init__(self, make_driver, groups, *arguments, **options):
        self.first = make_driver(*arguments, **options)
        self.other = make_driver(*arguments, **options)
        self.records = []
        groups.append(self.records)

    def __getattr__(self, name):
        return getattr(self.first, name)

    @property
    def times(self):
        return self.first.times

    @times.setter
    def times(self, times):
        self.first.times = times

    def recall(self, *arguments):
        rule = self.first.recall(*arguments)
        assert self.other.recall(*arguments) == rule, "the members disagree"
        return rule

    def decide(self, *arguments):
        rule = self.first.decide(*arguments)
        assert self.other.decide(*arguments) == rule, "the members disagree"
        return rule

    def record(self, clock, *arguments):
        self.other.record(StepClock(*(1000 + 1.3 * time_s for time_s in clock)), *arguments)
        self.records.append(self.first.record(clock, *arguments))
        return self.records[-1]


def check_seed(seed, monkeypatch, make_driver=StepDriver, has_nan=True):
    scenario = Scenario(seed, has_nan)
    groups = []
    monkeypatch.setattr(lease_steps, "StepDriver", partial(WatchedDriver, make_driver, groups))
    try:
        world = scenario.world.run(kills=scenario.kills).require_sound()
    except RunFailed:
        if not is_left_with_nan(scenario):
            raise
        return check_seed(seed, monkeypatch, make_driver, has_nan=False)
    require_each_batch_once(scenario)
    require_same_decisions_in_a_replay(world)
    for records in groups:
        require_rules_kept(scenario, records)
    require_stalls_skipped(scenario.spec.train, groups)
    if not scenario.step_faults.stall:
        assert not any("stalled" in warning for warning in world.exchange.warnings), "a healthy pass was skipped"
    return world


def is_left_with_nan(scenario):
    """A run has to fail if the only worker that is left returns NaN."""
    state = scenario.world.core.state
    (worker,) = scenario.faults.non_finite_workers
    cause, _ = state.failure_tracker.latest.get(worker, (None, ""))
    return cause == Cause.NON_FINITE and list(state.placement.ready[state.placement.workers[worker].role]) == [worker]


def require_each_batch_once(scenario):
    world = scenario.world
    steps = world.weights.steps
    used = Counter(block for blocks in steps for block in blocks)
    assert set(used.values()) == {1}
    assert used.keys() >= set(range(EPOCHS * BLOCKS_PER_EPOCH))
    assert [row.metrics["waited_for"] for row in world.rows] == list(map(len, steps))
    size = world.spec.train.gradients_per_round
    if size and not scenario.faults.non_finite:  # a step goes without a gradient that has failed
        assert steps == tuple(tuple(range(first, first + size)) for first in range(0, len(used), size))


def require_same_decisions_in_a_replay(world):
    core = world.make_core()
    for batch in world.batches:
        core.handle(batch)
    assert (core.state.decisions, core.finished) == (world.core.state.decisions, True)


def require_rules_kept(scenario, records):
    """Check the steps of one process group against what the manual promises."""
    late = [(rank, gradient.step, gradient.ready_s) for record in records for rank, gradient, _ in record.late]
    assert len(late) == len(set(late)), "a late gradient was reported twice"
    for record in records:
        closed = record.closed
        decision = record.decided.decision
        assert closed.opened_s <= closed.met_s <= closed.closed_s
        assert not any(gradient.is_retry for _, gradient, _ in record.late), "a batch was dropped twice"
        is_overdue = decision.deadline_s is not None and closed.met_s >= decision.deadline_s - 1e-9
        if not (scenario.faults.non_finite or scenario.step_faults.stall or decision.backups):
            needed = min(decision.at_least, closed.wait_for) if is_overdue else closed.wait_for
            assert closed.arrived >= needed, "a step did not wait for its quorum"


def require_stalls_skipped(train, groups):
    """Once its group has timed a backward pass, a step with backup workers waits for a stalled pass only if it must."""
    if train.quorum.name == "full" or train.quorum.results == train.max_results:
        return
    longest_s = 0.0  # of the backward passes so far
    for records in groups:
        is_timed = False
        for record in records:
            gradients = [gradient for _, gradient in record.counted]
            has_waited = record.closed.closed_s - record.closed.met_s > STALL_S / 2
            if has_waited and is_timed and len(gradients) > 1:
                looks_normal = 10 * max(longest_s, *(gradient.duration_s for gradient in gradients)) > STALL_S
                has_retry = any(gradient.is_retry for gradient in gradients)
                assert looks_normal or has_retry, "a step waited for a stalled backward pass"
            is_timed |= any("backward_s" in gradient.metrics for gradient in gradients)
            longest_s = max(longest_s, *(gradient.metrics.get("backward_s", 0.0) for gradient in gradients))


QUICK_SEEDS = 36
SEEDS_PER_CASE = 100


@pytest.mark.parametrize("seed", range(QUICK_SEEDS))
def test_replicas_stay_equal_and_use_each_batch_once(seed, monkeypatch):
    check_seed(seed, monkeypatch)


@pytest.mark.soak
@pytest.mark.parametrize("first", range(0, 2000, SEEDS_PER_CASE))
def test_two_thousand_seeds(first, monkeypatch):
    for seed in range(first, first + SEEDS_PER_CASE):
        try:
            check_seed(seed, monkeypatch)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise


def test_a_seed_reproduces_its_run(monkeypatch):
    assert check_seed(3, monkeypatch).batches == check_seed(3, monkeypatch).batches


def test_the_quick_seeds_have_every_kind_of_fault(monkeypatch):
    seen = Counter()
    for seed in range(QUICK_SEEDS):
        world = check_seed(seed, monkeypatch)
        requests = [[work for work, _, _ in actions.submit if work.kind == LEASE] for actions in world.actions]
        answers = {result.work_id: result for result in world.results}
        for works in requests:
            results = [answers[work.id] for work in works if work.id in answers]
            steps = {result.metrics[STEPS] for result in results if STEPS in result.metrics}
            seen["one step apart"] += len(steps) > 1
            seen["report requested again"] += any("reports" in work.params for work in works)
            seen["lost report"] += any(result.failure == LOST for result in results)
            seen["hang"] += any(result.failure == HUNG for result in results)
            seen.update(result.failure.cause for result in results if result.failure)
        seen["stall"] += any("stalled" in warning for warning in world.exchange.warnings)
        seen["engine kill"] += world.kinds["engine kill"]
        seen["all replicas lost"] += world.kinds["load"] > 1
    assert all(seen.values()), seen
    assert seen.keys() >= {Cause.LOST_WORKER, Cause.PREEMPTED, Cause.NETWORK, Cause.NON_FINITE}


class ForgetsRetries(StepDriver):
    def _adopt(self, *arguments):
        return super()._adopt(*arguments)._replace(awaits_retries=False)


class WaitsForOneFewer(StepDriver):
    def _adopt(self, *arguments):
        rule = super()._adopt(*arguments)
        return rule._replace(wait_for=max(1, rule.wait_for - 1))


class ReadsItsOwnClock(StepDriver):
    def decide(self, step, active, ballots, *arguments):
        ballots[0].note, sent = self.note, ballots[0].note
        rule = super().decide(step, active, ballots, *arguments)
        ballots[0].note = sent
        return rule


class NeverLimitsAStall(StepDriver):
    def choose_stall_s(self, *arguments):
        return None


class LimitsABackwardPassByItsForwardTime(StepDriver):
    def choose_stall_s(self, gradient, counted):
        return super().choose_stall_s(gradient, counted) and gradient.duration_s


class KeepsLateGradients(StepDriver):
    def record(self, *arguments):
        record = super().record(*arguments)
        self._late = list(record.late[-1:])
        return record


@pytest.mark.parametrize(
    ("faulty", "finding"),
    [
        (ForgetsRetries, "dropped twice"),
        (WaitsForOneFewer, "did not wait for its quorum"),
        (ReadsItsOwnClock, "the members disagree"),
        (NeverLimitsAStall, "waited for a stalled backward pass"),
        (LimitsABackwardPassByItsForwardTime, "a healthy pass was skipped"),
        (KeepsLateGradients, "reported twice"),
    ],
)
def test_a_fault_in_the_driver_is_found_by_a_seed(faulty, finding, monkeypatch):
    def check_all_seeds():
        for seed in range(QUICK_SEEDS):
            check_seed(seed, monkeypatch, faulty)

    with pytest.raises(AssertionError, match=finding):
        check_all_seeds()
