"""The collective exchange under seeded schedules of faults, on the virtual pool with real arithmetic."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace
from itertools import count
from random import Random

import pytest

from ripieno.orchestrator.engine.core.messages import CONTROL, RESIDENT, Cause, Failure
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.engine.worker_pools.latency_models import Change, Constant, Latency
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.errors import RunFailed
from tests.support.virtual_all_reduce import QUICK, SILENCE, Simulation, make_latency, make_spec

pytestmark = pytest.mark.simulation


@pytest.fixture(params=["steps", "leases"])
def protocol(request):
    """The engine requests each step, or grants leases."""
    return request.param


@pytest.fixture
def simulate(protocol):
    def make(*arguments, on_accelerators=False, **options):
        leases = {"confirms": on_accelerators} if protocol == "leases" else None
        return Simulation(*arguments, leases=leases, **options)

    return make


def draw_faults(seed):
    """Crashes, a newcomer, and one moment at which every replica is lost."""
    draw, workers = Random(seed), [f"worker-{number}" for number in range(4)]
    wipe_s = draw.uniform(1, 14)
    return Faults(
        crash=0.01,
        slow=0.05,
        duplicate=0.05,
        leaves=[(wipe_s, worker) for worker in [*workers, "worker-4"]],
        joins=[(draw.uniform(1, 8), "worker-4"), *((wipe_s + draw.uniform(0.1, 2), worker) for worker in workers)],
    )


def freeze_and_partition(seed):
    draw = Random(seed)

    def interfere(work, metrics):
        if work.kind != "join" and (work.counts in CONTROL or RESIDENT in work.params) and draw.random() < 0.02:
            network = work.kind in ("reduce", "connect", "transfer") and draw.random() < 0.5
            raise WorkFailed(Failure(Cause.NETWORK, "injected") if network else SILENCE)
        return metrics

    return interfere


OPTIONS = [
    {"quorum": "dynamic", "clip_norm": 0.5},
    {"quorum": {"static": {"k": 2}}, "optimizer": {"name": "adamw", "lr": 0.01}, "average": "ema"},
    {"quorum": "dbw", "average": {"lawa": {"checkpoints": 3, "every": {"rounds": 2}}}},
    {"quorum": "bell", "local_steps": 3, "batch_size": 40},
    {"quorum": "full", "local_steps": 2, "batch_size": 50, "optimizer": {"name": "adam", "lr": 0.01}},
    {"quorum": "rate", "learning_rate_plateau": {"patience": 0}, "evaluate_every": {"rounds": 2}},
    {"quorum": "adasync", "early_stopping": {"patience": 2}, "checkpoints": {"every": {"rounds": 3}}},
    {"gradients_per_round": 4, "elastic_batch": {"max": 400}, "batch_size": 50},
    {"quorum": {"static": {"k": 3}}, "late": "interrupt", "micro_batch_size": 50},
]


@pytest.mark.parametrize("seed", [*range(18), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(18, 90))])
def test_weights_equal_the_replay_under_any_faults(simulate, seed):
    spec = make_spec(**{"epochs": 3, "min_workers": 1, **OPTIONS[seed % len(OPTIONS)]})
    world = simulate(spec, seed, draw_faults(seed), freeze_and_partition(seed), latency=make_latency({3: 3.0}))
    world.run(through_snapshots=seed % 4 == 0).require_sound()
    assert len(world.exchange.warnings) <= world.silences


@pytest.mark.parametrize("seed", range(6))
def test_distributed_gradients_give_the_same_bits_under_any_membership_changes(simulate, seed):
    spec = make_spec(gradients_per_round=5, batch_size=60, epochs=2, min_workers=1)
    world = (
        simulate(spec, seed, draw_faults(seed), freeze_and_partition(seed), latency=make_latency({3: 3.0}))
        .run()
        .require_sound()
    )
    assert world.weights == simulate(make_spec(gradients_per_round=5, batch_size=60, epochs=2, workers=1)).run().weights


def test_one_worker_gives_the_bits_of_the_central_exchange(simulate):
    specs = [make_spec(workers=1, exchange=path, epochs=1, average="ema") for path in ("collective", "central")]
    first, second = (
        simulate(spec.model_copy(update={"task": "tests.support.digits_task:Digits"})).run() for spec in specs
    )
    assert (first.kinds["step"], second.kinds["step"]) == (12, 0)
    assert first.weights == second.weights


def test_after_losing_every_replica_workers_compute_only_the_steps_since_the_snapshot_again(simulate):
    workers = [f"worker-{number}" for number in range(4)]
    faults = Faults(leaves=[(20.0, worker) for worker in workers], joins=[(21.0, worker) for worker in workers])
    disturbed, undisturbed = (
        simulate(make_spec(epochs=6), 0, faults).run().require_sound(),
        simulate(make_spec(epochs=6)).run(),
    )
    assert disturbed.weights == undisturbed.weights
    assert disturbed.kinds["load"] == 2
    assert 0 <= disturbed.kinds["step"] - undisturbed.kinds["step"] <= 3 * 4


def test_auto_switches_when_a_worker_on_another_host_joins(simulate):
    spec = make_spec(exchange="auto", epochs=3, min_workers=1, average={"lawa": {"every": {"rounds": 1}}})
    assert simulate(spec).run().kinds["step"] == 0
    world = simulate(spec, faults=Faults(joins=[(6.0, "worker-4")]), remote=["worker-4"]).run().require_sound()
    assert world.kinds["aggregate"] > 0 < world.kinds["step"]


def spoil(kind, worker, change, times=math.inf):
    """Change the metrics of one worker's results of one kind."""
    seen = Counter()

    def interfere(work, metrics):
        if work.kind == "join":
            metrics = {"machine.torch version": 1.0}
        seen[work.kind] += work.place.worker == worker
        corrupt = (work.kind, work.place.worker) == (kind, worker) and seen[kind] <= times
        return {**metrics, **change} if corrupt else metrics

    return interfere


@pytest.mark.parametrize(("times", "members"), [(1, 4), (math.inf, 3)])
def test_a_wrong_checksum_is_reported_and_repaired_and_a_worker_that_keeps_drifting_is_excluded(
    simulate, times, members
):
    world = simulate(make_spec(min_workers=1), interfere=spoil("step", "worker-0", {"checksum": 1.0}, times)).run()
    world.require_sound()
    assert "worker-0" in world.exchange.warnings[0]
    assert world.kinds["transfer"] > simulate(make_spec()).run().kinds["transfer"]
    assert len(world.exchange.members.hosts) == members


@pytest.mark.parametrize("late", [False, True], ids=["cpu", "accelerator"])
@pytest.mark.parametrize("faulty", ["worker-0", "worker-1"])
@pytest.mark.parametrize(("times", "members"), [(1, 2), (math.inf, 1)])
def test_of_two_replicas_that_differ_the_corrupt_one_is_never_copied_or_saved(simulate, late, faulty, times, members):
    errors, numbers, copied, fresh = {}, count(1), [], set()  # errors: what each worker's checksum is off by

    def interfere(work, metrics):
        worker = work.place.worker
        if work.kind == "load" or (work.kind == "transfer" and "from" in work.params):
            errors[worker] = 0
            fresh.add(worker)
        elif work.kind in ("export", "transfer"):
            copied.append(errors[worker])
        if work.kind not in ("reduce", "verify", "step"):
            return metrics
        before = {"checksum": float(errors[worker]), "copied": float(worker in fresh)}
        if work.kind != "step":
            return {**metrics, **before} if late else metrics
        fresh.discard(worker)
        if worker == faulty and work.params["version"] >= 3 and (number := next(numbers)) <= times:
            errors[worker] = number
        return {**metrics, **before, "unverified": 1.0} if late else {**metrics, "checksum": float(errors[worker])}

    world = simulate(make_spec(workers=2, epochs=2), interfere=interfere, on_accelerators=late).run().require_sound()
    assert copied
    assert not any(copied)
    assert list(world.exchange.members.excluded) == ([faulty] if members == 1 else [])
    assert faulty in world.exchange.warnings[0]


def test_two_replicas_that_always_differ_in_the_same_way_are_recomputed_only_once(simulate):
    world = simulate(make_spec(workers=2), interfere=spoil("step", "worker-1", {"checksum": 1.0})).run().require_sound()
    assert (world.kinds["load"], len(world.exchange.members.excluded)) == (2, 1)


@pytest.mark.parametrize("parity", [0, 1])
def test_a_replica_whose_checksum_comes_late_is_checked_before_it_is_saved_or_copied(simulate, parity):
    corrupt, caught, copied = set(), [], []

    def interfere(work, metrics):
        worker = work.place.worker
        if work.kind == "transfer" and "from" in work.params:
            corrupt.discard(worker)
        elif work.kind in ("export", "transfer"):
            copied.append(worker in corrupt)
        elif work.kind == "step":
            if worker == "worker-0" and work.params["version"] % 2 == parity:
                corrupt.add(worker)
            return {**metrics, "checksum": 0.0, "unverified": 1.0}
        elif work.kind in ("reduce", "verify"):
            caught.append(work.kind == "verify" and worker in corrupt)
            return {**metrics, "checksum": float(worker in corrupt)}
        return metrics

    world = simulate(make_spec(min_workers=1), interfere=interfere, on_accelerators=True).run()
    world.require_sound()
    assert any(caught)
    assert copied
    assert not any(copied)


def test_a_worker_that_is_found_drifting_only_at_the_next_all_reduce_is_excluded_too(simulate):
    copied, committed = set(), []

    def interfere(work, metrics):
        worker = work.place.worker
        if work.kind == "load" or (work.kind == "transfer" and "from" in work.params):
            copied.add(worker)
        if work.kind not in ("reduce", "verify", "step"):
            return metrics
        wrong = worker == "worker-0" and worker not in copied
        metrics = {**metrics, "checksum": float(wrong), "copied": float(worker in copied)}
        if work.kind == "step":
            committed.append(wrong)
            copied.discard(worker)
        return metrics

    world = simulate(make_spec(min_workers=1), interfere=interfere, on_accelerators=True).run()
    world.require_sound()
    assert committed
    assert not any(committed)
    assert list(world.exchange.members.excluded) == ["worker-0"]


@pytest.mark.parametrize(
    "interfere",
    [
        spoil("join", "worker-2", {"machine.torch version": 2.0}),
        spoil("connect", "worker-0", {"unreachable.1.2": 1.0, "unreachable.2.1": 1.0}),
    ],
)
def test_mismatched_or_unreachable_workers_stop_a_collective_run_and_make_auto_fall_back(simulate, interfere):
    world = simulate(make_spec(), interfere=interfere)
    with pytest.raises(RunFailed, match="worker-2"):
        world.run()
    assert world.kinds["gradient"] == 0
    world = simulate(make_spec(exchange="auto"), interfere=interfere, remote=["worker-1"]).run().require_sound()
    assert (world.kinds["step"], len(world.exchange.warnings)) == (0, 1)


def test_an_unreachable_new_member_is_excluded_and_training_continues(simulate):
    def interfere(work, metrics):
        cut_off = work.kind == "connect" and "worker-4" in work.params["members"]
        return {f"unreachable.{rank}.4": 1.0 for rank in range(4)} if cut_off else metrics

    world = simulate(make_spec(), faults=Faults(joins=[(4.0, "worker-4")]), interfere=interfere).run().require_sound()
    assert list(world.exchange.members.excluded) == ["worker-4"]


@pytest.mark.parametrize(("gradient_bytes", "excluded"), [(4e7, ["worker-2"]), (1e4, [])])
def test_a_host_with_a_slow_link_is_excluded_if_that_is_faster(simulate, gradient_bytes, excluded):
    def interfere(work, metrics):
        if work.kind == "measure_link":
            slow = work.place.worker in ("worker-2", "worker-3")  # into and out of worker-2
            return {"bytes_per_s": 2e7 if slow else 1e9}
        return {"gradient_bytes": gradient_bytes} if work.kind == "reduce" else metrics

    world = simulate(make_spec(min_workers=1), interfere=interfere)
    world.change_latency(by_kind={**make_latency().by_kind, "reduce": Constant(3.0)})
    assert list(world.run().require_sound().exchange.members.excluded) == excluded


def test_a_counted_gradient_whose_backward_pass_fails_is_left_out(simulate, protocol):
    failed = []
    kind = "reduce" if protocol == "steps" else "gradient"  # a member of a lease completes the sum, and then withdraws

    def interfere(work, metrics):
        if (work.kind, work.place.worker, work.round) == (kind, "worker-1", 3) and not failed:
            failed.append(work)
            raise WorkFailed(Failure(Cause.NON_FINITE, "NaN"))
        return metrics

    world = simulate(make_spec(), interfere=interfere).run().require_sound()
    assert [row.metrics["waited_for"] for row in world.rows if "loss" in row.metrics][1:4] == [4, 3, 4]


def test_a_network_that_keeps_failing_ends_the_run(simulate):
    def interfere(work, metrics):
        if work.kind == "reduce" and work.round > 2:
            raise WorkFailed(Failure(Cause.NETWORK, "connection reset"))
        return metrics

    with pytest.raises(RunFailed, match="connection reset"):
        simulate(make_spec(), interfere=interfere).run()


@pytest.mark.parametrize(("first_s", "later_s"), [(55.0, 55.0), (150.0, 150.0), (1.0, 100.0)])
def test_a_process_group_may_take_minutes_to_form_again(simulate, first_s, later_s):
    def needed_s(work):
        return later_s if work.params["version"] else first_s

    def interfere(work, metrics):
        if work.kind == "connect" and work.params["timeout_s"] < needed_s(work):
            retries.append(work.params["version"])
            raise WorkFailed(Failure(Cause.NETWORK, "no answer"))
        return metrics

    retries = []
    latency = make_latency()
    latency = replace(latency, by_kind={**latency.by_kind, "connect": Constant(min(first_s, 100.0))})
    faults = Faults(leaves=[((first_s if first_s < 100 else 200.0) + 8.0, "worker-1")])
    world = simulate(make_spec(epochs=6, min_workers=1), 0, faults, interfere, latency=latency).run().require_sound()
    assert len(world.exchange.members.hosts) == 3
    assert any(retries) == (later_s > first_s)


@pytest.mark.parametrize("slow_round", [7, 8, 9, 10])
def test_one_slow_exchange_does_not_make_the_quorum_wait_for_a_straggler(simulate, slow_round):
    """A snapshot's upload shares the links with one all-reduce."""
    counted = {}

    def slow_down(reduce_s):
        by_kind = {**dict.fromkeys(QUICK, Constant(0.001)), "reduce": Constant(reduce_s)}
        return Latency(Constant(0.17), factors={3: 3.0}, by_kind=by_kind)

    def interfere(work, metrics):
        world.pool._latency = slow_down(2.0 if work.round == slow_round else 0.65)
        if work.kind != "reduce":
            return metrics
        counted[work.round] = len(work.params["samples"])
        return {**metrics, **{f"backward_s.{at}": 0.34 for at, _ in work.params["own"]}}

    world = simulate(make_spec(quorum="dynamic", batch_size=20, epochs=1), interfere=interfere)
    world.run().require_sound()
    assert {counted[number] for number in range(slow_round - 1, slow_round + 5)} == {3}


def test_an_excluded_worker_does_not_count_toward_the_minimum(simulate):
    world = simulate(make_spec(min_workers=4, epochs=9), interfere=spoil("step", "worker-0", {"checksum": 1.0}))
    with pytest.raises(RunFailed, match="3 of at least 4"):
        world.run()
    assert world.core.strategy.state.step == 3


@pytest.mark.parametrize("seed", range(4))
def test_backup_workers_do_not_change_the_bits_of_a_fixed_batch(simulate, seed):
    options = {"gradients_per_round": 5, "batch_size": 30, "epochs": 2, "min_workers": 1}
    world = simulate(make_spec(quorum="dynamic", **options), seed, draw_faults(seed), freeze_and_partition(seed))
    world.change_latency(changes=[Change(25.0, frozenset({0, 2}), 1000.0)])
    assert (
        world.run(through_snapshots=seed == 0).require_sound().weights
        == simulate(make_spec(workers=1, **options)).run().weights
    )
