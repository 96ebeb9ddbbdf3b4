"""What each kind of run would lose by a stop, from its spec and from its engine's events."""

from math import inf

import pytest
from msgspec import structs

from ripieno.orchestrator.controller.heartbeats import HeartbeatState
from ripieno.orchestrator.controller.run_accounting import estimate_stop_cost
from ripieno.orchestrator.controller.run_profiles import get_profile
from ripieno.orchestrator.controller.simulator.simulated_run import Workload
from ripieno.orchestrator.engine.core.messages import (
    AUTOSAVE_AGE,
    AUTOSAVE_DURATION,
    AUTOSAVES,
    CHECKPOINT,
    KILLED,
    Actions,
    Assignment,
    EventBatch,
    Result,
    Work,
)
from ripieno.orchestrator.engine.core.objective_function_trial_requests import RUN_TRIAL
from ripieno.orchestrator.runs.client.run_status import Status
from ripieno.protos.controller_pb2 import Progress


def make_entry(kind="command", **spec):
    entry = Workload("run", "ann", 0.0, 1.0, kind).make_entry()
    return structs.replace(entry, spec={**entry.spec, **spec}, status=Status.RUNNING, workers=1)


@pytest.mark.parametrize(
    ("entry", "saved_s", "allows_stop"),
    [
        (make_entry("task"), 7200, True),
        (make_entry("task", schedule={"requeue": False}), 7200, False),
        (make_entry("resuming command"), 7080, True),
        (make_entry("command"), 0, False),
        (make_entry("search"), 0, False),
        (make_entry(command=None, flower={"project": "."}), 0, False),
    ],
)
def test_without_a_report_a_run_has_saved_what_its_verb_guarantees(entry, saved_s, allows_stop):
    profile = get_profile(entry)
    cost = estimate_stop_cost(entry, profile, HeartbeatState(), 7200.0)
    assert (len(profile.stages), cost.saved, cost.allows_stop) == (1, saved_s, allows_stop)


def feed(meter, now_s, ended=None, submitted=None, outputs=(), metrics=(), **params):
    results = (
        () if ended is None else (Result(ended, 1, "w", dict.fromkeys(outputs), dict.fromkeys(metrics), 0, now_s),)
    )
    work = [] if submitted is None else [Assignment(Work(submitted, 0, RUN_TRIAL, {}, {"trial": 7, **params}), "w", 1)]
    meter.observe(EventBatch(now_s, results), Actions(submit=work))
    return meter.list_unsaved_s(now_s + 1, 1)


def test_a_trial_loses_the_time_since_its_checkpoint_or_its_latest_start():
    meter = get_profile(make_entry("search")).make_meter()
    assert feed(meter, 10, submitted=0, config={}) == [1]
    assert feed(meter, 20, ended=0, submitted=1) == [11]
    assert feed(meter, 30, ended=1, submitted=2, outputs=[CHECKPOINT]) == [1]
    assert feed(meter, 40, ended=2) == []
    assert feed(meter, 50, submitted=3, config={}) == [1]


def test_a_command_that_had_to_be_killed_keeps_only_what_it_reported():
    meter = get_profile(make_entry("resuming command")).make_meter()
    assert feed(meter, 10) == []
    assert feed(meter, 20, ended=0, metrics=[KILLED]) == [inf]
    meter.note_save(15)
    assert feed(meter, 30) == [16]


def test_a_script_loses_nothing_while_it_would_save_at_a_stop():
    meter = get_profile(make_entry()).make_meter()

    def report(**metrics):
        meter.note_autosave(Result(0, 0, "worker-0", {}, {AUTOSAVES: 1, **metrics}, 0, 0)._replace(received_s=100))
        return meter.list_unsaved_s(110, 1), meter.save_s

    assert report(**{AUTOSAVE_AGE: 30, AUTOSAVE_DURATION: 4}) == ([], 4)
    assert report(**{AUTOSAVE_AGE: 30}) == ([40], None)
    assert report() == ([inf], None)


def test_a_reported_save_replaces_the_grace_period_in_the_cost_of_a_stop():
    entry = make_entry()
    costs = []
    for progress in (Progress(unsaved_s=0), Progress(unsaved_s=0, save_s=4)):
        heartbeat = HeartbeatState(latest=progress)
        costs.append(estimate_stop_cost(entry, get_profile(entry), heartbeat, 36_000))
    assert [cost.is_steady for cost in costs] == [False, True]
    assert costs[0].loss - costs[1].loss == pytest.approx((30 - 4) * costs[0].size)
