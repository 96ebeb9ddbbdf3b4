"""The summary names the cause of waiting that is planted in a virtual run, and recommends balancing if it pays."""

from __future__ import annotations

import re
from random import Random

import msgspec
import pytest
from msgspec import Raw

from ripieno._shared.ballots import Gradient
from ripieno.orchestrator.engine.core.messages import (
    COST,
    LOADING,
    Actions,
    ClosedRound,
    Decision,
    DecisionRecord,
    EventBatch,
    GradientTimes,
)
from ripieno.orchestrator.engine.outcomes.outcome_records import HandledBatch
from ripieno.orchestrator.engine.outcomes.record_encoding import PartCodec
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, LogNormal
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.records.statistics.run_statistics import Summary
from ripieno.orchestrator.records.summary.waiting_formatting import list_waiting_rows
from ripieno.orchestrator.runs.lifecycle.waiting_report import explain_waiting
from ripieno.orchestrator.runs.simulation.virtual_lease import VirtualLease
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.train.strategy.lease_messages import (
    RankReport,
    add_rounds,
    decode_rank_report,
    encode_message,
)
from ripieno.orchestrator.train.strategy.step_driver import StepRecord
from ripieno.orchestrator.train.strategy.step_reporting import StepReporter
from tests.support import recorded_events
from tests.support.symbolic_training import BLOCKS_PER_EPOCH, SymbolicArithmetic, get_block_cost
from tests.support.virtual_all_reduce import QUICK, Simulation, make_spec

pytestmark = pytest.mark.simulation


CAUSES = ("slow_ranks", "unequal_batches", "data_loading", "pauses")
SCRIPT = Spec.model_validate({"command": {"args": ["python", "train.py"]}})


def summarize(events, *, through_log=False):
    summary, writer, reader = Summary(), PartCodec(0), PartCodec(0)
    for batch, actions in events:
        if through_log:
            _, batch, actions = reader.decode(Raw(writer.encode(HandledBatch(1, batch, actions))))
        summary.observe(batch, actions)
    return summary


def train(monkeypatch, cause=None, *, factor=2.0, reduce_s=1e-4, noise=0.02, leases=True, **options):
    """Return a run's spec and events. Its gradients take 0.1 s, apart from the planted cause."""

    def get_cost(block):
        return get_block_cost(block % BLOCKS_PER_EPOCH) if cause == "unequal_batches" else 1.0

    def measure(work, metrics):
        if work.kind != "gradient":
            return metrics
        return {**metrics, COST: get_cost(work.params["block"]), LOADING: 0.04 if cause == "data_loading" else 1e-4}

    draw = VirtualLease._draw_seconds

    def draw_by_block(self, kind, rank, key, *others):
        blocks = [block for block, job in self._plan.jobs.items() if job.id == key and kind == "gradient"]
        return draw(self, kind, rank, key, *others) * (get_cost(blocks[0]) if blocks else 1.0)

    spec = make_spec(1e6, **{"epochs": 6, "batch_size": 64, "quorum": "full", **options})
    by_kind = {**dict.fromkeys(QUICK, Constant(1e-4)), "reduce": Constant(reduce_s)}
    latency = Latency(LogNormal(noise, 0.1), factors={1: factor} if cause == "slow_ranks" else {}, by_kind=by_kind)
    faults = Faults(slow=0.05, slow_factor=3.0) if cause == "pauses" else None
    with monkeypatch.context() as patch:
        patch.setattr(VirtualLease, "_draw_seconds", draw_by_block)
        world = Simulation(
            spec, 0, faults, measure, latency=latency, leases={} if leases else None, arithmetic=SymbolicArithmetic
        ).run()
    return spec, list(zip(world.batches, world.actions, strict=True))


def explain(spec, events):
    return explain_waiting(spec, summarize(events).waiting)


def require_cause(waiting, cause):
    total_s = sum(waiting.causes_s.values())
    if cause is None:
        assert total_s < 0.08 * waiting.steps_s
        assert not waiting.remedy
    else:
        assert waiting.causes_s[cause] > 0.7 * total_s > 0.07 * waiting.steps_s
        assert waiting.remedy


@pytest.mark.parametrize("workers", [3, 8])
@pytest.mark.parametrize("cause", [*CAUSES, None])
def test_a_leased_run_names_the_planted_cause(monkeypatch, cause, workers):
    waiting = explain(*train(monkeypatch, cause, workers=workers))
    require_cause(waiting, cause)
    assert bool(waiting.balance) == (cause in ("slow_ranks", "unequal_batches"))


@pytest.mark.parametrize("cause", ["slow_ranks", "data_loading", "pauses", None])
def test_a_run_whose_steps_the_engine_requests_names_the_planted_cause(monkeypatch, cause):
    require_cause(explain(*train(monkeypatch, cause, leases=False, epochs=3)), cause)


def test_a_central_run_without_measurements_names_only_what_it_can_tell_apart():
    spec = recorded_events.make_spec(quorum="full", epochs=4)
    latency = Latency(Constant(1.0), factors={3: 3.0}, by_kind={"aggregate": Constant(0.01)})
    waiting = explain(spec, recorded_events.simulate_run(spec, latency))
    assert waiting.causes_s.keys() == {"slow_ranks", "pauses"}
    assert waiting.causes_s["slow_ranks"] == pytest.approx(waiting.steps_s / 2, rel=0.05)


def report_script(cause, ranks, *, is_measured=True, steps=96):
    """Yield the event batches of a script whose ranks report every eight steps."""
    random = Random(0)
    members = [f"rank-{rank}" for rank in range(ranks)]
    now_s = 0.0
    for first in range(0, steps, 8):
        report = RankReport()
        reporter = StepReporter(report, 0.0, ranks)
        for step in range(first, first + 8):
            counted = []
            for rank in range(ranks):
                cost = random.lognormvariate(0, 0.5) if cause == "unequal_batches" else 1.0
                is_slow = cause == "slow_ranks" and rank == 1
                is_paused = cause == "pauses" and random.random() < 0.5 / ranks
                loading_s = 0.05 if cause == "data_loading" else 1e-4
                busy_s = 0.1 * cost * random.uniform(0.99, 1.01) * (1 + is_slow + is_paused) + loading_s
                metrics = {"busy_s": busy_s, LOADING: loading_s, COST: cost} if is_measured else {}
                counted.append((rank, Gradient(rank, step, 0.0, busy_s, {"samples": 1.0, **metrics})))
            ended_s = now_s + max(gradient.ready_s for _, gradient in counted)
            closed = ClosedRound(step, now_s, ended_s, ended_s, ranks, ranks, ranks, ranks)
            decided = DecisionRecord(step, ranks, ranks, ranks, Decision(ranks, ""))
            reporter.add(StepRecord(decided, closed, members, counted, []))
            now_s = ended_s
        reporter.flush()
        actions = Actions()
        add_rounds(actions, decode_rank_report(encode_message(report)), 0.0, now_s)
        yield EventBatch(now_s, ()), actions


@pytest.mark.parametrize("ranks", [2, 40, pytest.param(512, marks=pytest.mark.slow)])
@pytest.mark.parametrize("cause", [*CAUSES, None])
def test_a_script_names_the_planted_cause(cause, ranks):
    waiting = explain(SCRIPT, report_script(cause, ranks))
    require_cause(waiting, cause)
    assert "train." not in waiting.remedy + waiting.balance


def test_a_script_without_measurements_does_not_blame_pauses_alone():
    waiting = explain(SCRIPT, report_script("unequal_batches", 4, is_measured=False))
    assert waiting.causes_s.keys() == {"slow_ranks", "pauses"}
    assert "unequal batches" in dict(list_waiting_rows(waiting))["waiting"]


@pytest.mark.parametrize("leases", [True, False])
def test_the_causes_survive_snapshots(monkeypatch, leases):
    spec, events = train(monkeypatch, "slow_ranks", leases=leases, epochs=2)
    assert explain_waiting(spec, summarize(events, through_log=True).waiting) == explain(spec, events)


def test_records_of_earlier_versions_still_decode():
    stored = msgspec.msgpack.encode({"times": [["worker-0", 1, 1.0, 0.5, False, 2, 1.0, 0.25, False]]})
    (times,) = msgspec.msgpack.decode(stored, type=RankReport).times
    assert times == GradientTimes("worker-0", 1, 1.0, 0.5, False, 2, 1.0, 0.25)
    assert times.after_count_s == 0.5


@pytest.mark.parametrize(
    "options", [{"workers": 4}, {"workers": 6, "factor": 1.5}, {"workers": 3, "quorum": {"static": {"k": 2}}}]
)
def test_the_recommended_settings_keep_the_global_batch_and_gain_as_estimated(monkeypatch, options):
    spec, events = train(monkeypatch, "slow_ranks", **options)
    before = summarize(events)
    advice = explain_waiting(spec, before.waiting).balance
    settings = {key: int(value) for key, value in re.findall(r"train\.(\w+)=(\d+)", advice)}
    assert settings["gradients_per_round"] * settings["batch_size"] == 64 * options["workers"]
    balanced = {**options, **settings, "balance": True, "quorum": "dynamic", "epochs": 48, "batch_size": 9}
    spec, events = train(monkeypatch, "slow_ranks", **balanced)
    after = summarize(events)
    # A virtual gradient takes the same time at any batch size, so the same data needs equally many of them.
    saving = 1 - (after.waiting.steps_s / after.useful) / (before.waiting.steps_s / before.useful)
    estimated = int(re.search(r"up to (\d+)%", advice)[1]) / 100 if "up to" in advice else 0.0
    assert estimated - 0.05 < saving < estimated + 0.2
    assert after.goodput == 1
    assert after.useful_time <= 1
    assert "train.balance=" not in explain_waiting(spec, after.waiting).balance


def test_a_balanced_run_reports_its_saving(monkeypatch):
    options = {"balance": True, "gradients_per_round": 32, "batch_size": 9, "epochs": 48}
    waiting = explain(*train(monkeypatch, "slow_ranks", factor=3.0, **options))
    assert int(re.search(r"(\d+)%", waiting.balance)[1]) == pytest.approx(100 * (1 - 10 / 24), abs=5)
    assert not explain(*train(monkeypatch, **options)).balance


@pytest.mark.parametrize(
    ("cause", "options"),
    [
        ("slow_ranks", {"reduce_s": 2.0}),
        ("slow_ranks", {"reduce_s": 2.0, "quorum": {"static": {"k": 3}}}),
        ("slow_ranks", {"batch_size": 67}),
        ("slow_ranks", {"workers": 1}),
        ("pauses", {"quorum": "dynamic"}),
        (None, {"noise": 0.5}),
        (None, {"noise": 0.5, "quorum": "dynamic"}),
    ],
)
def test_balance_is_not_recommended_where_it_would_not_pay(monkeypatch, cause, options):
    assert not explain(*train(monkeypatch, cause, **options)).balance


@pytest.mark.parametrize("options", [{"local_steps": 4}, {"compression": "int8"}])
def test_balance_is_not_recommended_where_it_cannot_be_set(monkeypatch, options):
    _, events = train(monkeypatch, "slow_ranks", epochs=2)
    assert not explain(make_spec(quorum="full", batch_size=64, exchange="auto", **options), events).balance
