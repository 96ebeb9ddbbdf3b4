"""Backup workers on batches of unequal cost, in virtual time. The oracle is the same run with the quorum `full`."""

from collections import Counter
from statistics import fmean

import pytest

from ripieno.orchestrator.engine.core.messages import Actions, ClosedRound, EventBatch, GradientTimes
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.latency_models import (
    Constant,
    Latency,
    LogNormal,
    Pareto,
    Uniform,
    hash_to_uniform,
)
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults, VirtualPool
from ripieno.orchestrator.records.statistics.run_statistics import Summary
from ripieno.orchestrator.records.statistics.time_saved import FullQuorumEstimate
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.spec import Spec

pytestmark = pytest.mark.simulation


COSTS = [Uniform(0.2, 1.8), LogNormal(1.0), Pareto(1.5)]
STEPS = 100


class Run(VirtualPool):
    """A finished run of `STEPS` planned steps, whose gradients take `time_s(block, worker, attempt)`."""

    def __init__(self, time_s, workers=4, faults=None, loaders=0, **train):
        super().__init__(workers, self.answer, faults=faults)
        self.time_s, self.samples, self.computed = time_s, workers * STEPS, Counter()
        self.rounds, self.used, self.counts, self.summary = [], [], [], Summary()
        train = {"workers": workers, "batch_size": 1, **train}
        spec = Spec.model_validate({"task": "a:B", "train": train, "loader": {"num_workers": loaders}})
        for batch, actions in run_event_loop(build_core(spec, ready=True), self):
            self.summary.observe(batch, actions)
            self.rounds += actions.closed
            done = [work for work, result, _ in actions.completed if not result.failure]
            self.used += [work.params["chance"] for work in done if work.kind == "gradient"]
            self.counts += [work.params["scheduled"]["count"] for work in done if "scheduled" in work.params]
        self.took_s = self.rounds[-1].closed_s

    def submit(self, assignments):
        for work, worker, attempt in (items := assignments):
            seconds = 0.002
            if work.kind == "gradient":
                self.computed[block := work.params["chance"]] += 1
                seconds = self.time_s(block, worker, self.computed[block]) * (
                    1 + hash_to_uniform(work.id, attempt) / 50
                )
            self._latency = Latency(Constant(seconds))
            super().submit([item for item in items if item.work is work])

    def answer(self, work):
        outputs = {name: f"{work.id}.{name}" for name in ("weights", "optimizer", "gradient", "mean")}
        sizes = {"train_samples": self.samples, "validation_samples": 0, "test_samples": 0, "samples": 1.0}
        rates = {"learning_rate": 0.01, "effective_learning_rate": 0.01}
        return outputs, {**sizes, **rates, "loss": 1.0, "norm2": 1.0 if work.kind == "gradient" else 0.3}

    @property
    def saved(self):
        estimate = self.summary.full_quorum.estimate()
        return 1 - estimate.actual_s / estimate.same_data_s


def by_batch(costs, slowdown=1.0, seed=0):
    return lambda block, worker, _: (
        0.2 * costs.seconds(hash_to_uniform(seed, block)) * slowdown ** (worker == "worker-1")
    )


@pytest.mark.parametrize("costs", COSTS, ids=str)
@pytest.mark.parametrize(("workers", "slowdown", "speedup"), [(2, 1, 0.97), (4, 1, 0.97), (8, 1, 0.97), (4, 3, 1.15)])
def test_the_default_quorum_skips_slow_workers_but_not_long_batches(costs, workers, slowdown, speedup):
    pairs = [
        [Run(by_batch(costs, slowdown, seed), workers, quorum=name) for name in ("dynamic", "full")]
        for seed in range(3)
    ]
    assert fmean(full.took_s / ours.took_s for ours, full in pairs) >= speedup
    # With a heavy tail, `full` itself varies by 10 points with the batches that the straggler happens to get.
    tolerance = 0.2 if slowdown > 1 and isinstance(costs, Pareto) else 0.1
    assert abs(fmean(ours.saved - 1 + ours.took_s / full.took_s for ours, full in pairs)) <= tolerance
    assert pairs[0][1].saved == pytest.approx(0)


def test_delays_that_do_not_follow_the_batch_are_still_skipped():
    def time_s(block, worker, attempt):
        return Pareto(1.5).seconds(hash_to_uniform(block, attempt))

    assert Run(time_s, 8, quorum="full").took_s > 1.3 * Run(time_s, 8).took_s


@pytest.mark.parametrize("loaders", [0, 1])
@pytest.mark.parametrize("quorum", ["dynamic", "rate", {"static": {"k": 3}}, {"static": {"k": 1}}], ids=str)
def test_no_batch_is_discarded_twice_or_pushed_to_the_end(quorum, loaders):
    run = Run(by_batch(LogNormal(1.0), 3.0), quorum=quorum, loaders=loaders)
    assert max(run.computed.values()) == 2
    assert sorted(run.used)[: run.samples] == list(range(run.samples))
    assert max(position - block for position, block in enumerate(run.used)) <= (100 if loaders else 20)


def test_a_run_that_discards_long_batches_again_and_again_reports_lost_time():
    time_s = by_batch(LogNormal(1.0))
    ours, full = Run(time_s, quorum={"static": {"k": 3}}, wait_for_retries=False), Run(time_s, quorum="full")
    assert max(ours.computed.values()) > 2
    assert ours.saved < -1
    assert ours.saved == pytest.approx(1 - ours.took_s / full.took_s, rel=0.1)


@pytest.mark.parametrize("workers", [2, 3, 8])
@pytest.mark.parametrize("stall_s", [3.0, 50.0])
def test_each_sudden_stall_delays_one_step_by_less_than_a_second(workers, stall_s):
    stalls = {20 * workers, 50 * workers} if workers > 2 else {40}
    run = Run(lambda block, _, attempt: stall_s if block in stalls and attempt == 1 else 0.2, workers)
    steps_s = sorted(closed.closed_s - closed.opened_s for closed in run.rounds)
    assert steps_s[-1] < 1.0
    assert steps_s[-2 * len(stalls) - 1] < 0.25  # one more step may wait for the worker's return


@pytest.mark.parametrize("faults", [None, Faults(leaves=[(3.0, "worker-0")], joins=[(8.0, "worker-0")])])
@pytest.mark.parametrize("quorum", ["full", "dynamic", {"static": {"k": 2}}], ids=str)
@pytest.mark.parametrize(
    ("limits", "planned"),
    [({}, STEPS), ({"max_steps": 40}, 40), ({"max_steps": 130}, 130), ({"max_steps": 110, "epochs": 1}, STEPS)],
)
def test_a_schedule_of_the_planned_length_ends_with_the_training(quorum, faults, limits, planned):
    schedule = {"name": "CosineAnnealingLR", "T_max": planned}
    run = Run(by_batch(Constant(1.0), 6.0), faults=faults, quorum=quorum, learning_rate_schedule=schedule, **limits)
    assert run.counts == sorted(run.counts)
    assert set(run.counts) == set(range(planned))
    assert run.counts.count(planned - 1) <= 3
    assert len(run.rounds) == planned or limits.get("max_steps") != planned


@pytest.mark.parametrize(("options", "counted"), [({}, 3), ({"wait_for_retries": False}, 0), ({"deadline_s": 1.5}, 0)])
def test_a_large_federated_client_counts_in_every_other_round(options, counted):
    class Pool(VirtualPool):
        def submit(self, assignments):
            for item in assignments:
                self._latency = Latency(Constant(1.8 if str(item.work.params.get("client")) == "0" else 1.0))
                super().submit([item])

    federate = {"workers": 4, "clients": 4, "clients_per_round": 4, "rounds": 6, "aggregation": "fedavg"}
    federate |= {"quorum": {"static": {"k": 3}}, **options}
    spec = Spec.model_validate({"task": "tests.support.digits_task:Digits", "federate": federate})
    events = run_event_loop(build_core(spec), Pool(4, LocalTask(spec).execute(MemoryValues())))
    clients = [str(work.params.get("client")) for _, actions in events for work, _, _ in actions.completed]
    assert clients.count("0") == counted


def test_the_final_evaluation_does_not_count_as_time_of_a_leased_straggler():
    leased = [GradientTimes("fast", 1, 1.0, 1.0, False, 1, 1.0), GradientTimes("slow", 1, 1.0, 1.0, True)]
    estimate = FullQuorumEstimate()
    estimate.observe(EventBatch(1.0, ()), Actions(closed=[ClosedRound(1, 0.0, 1.0, 1.0, 1, 2, 2, 1)], leased=leased))
    estimate.observe(EventBatch(60.0, ()), Actions())
    assert estimate.estimate().full_s == 1.0
