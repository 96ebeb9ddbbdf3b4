"""Simulations that take their timings from a finished run."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from ripieno import simulate
from ripieno.orchestrator.engine.core.messages import EventBatch
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.simulation import CannotSimulate, SimulationResult
from ripieno.orchestrator.spec import Spec
from tests.support.digits_runs import digits_spec, make_virtual_opener

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def spec(tmp_path_factory: pytest.TempPathFactory) -> Spec:
    return digits_spec(tmp_path_factory.mktemp("state"), quorum="dynamic", epochs=4)


@pytest.fixture(scope="module")
def folder(spec: Spec) -> Path:
    return start(spec, open_pool=make_virtual_opener()).folder


@pytest.fixture(scope="module")
def traced(spec: Spec, folder: Path) -> SimulationResult:
    return simulate(spec, trace=folder)


def test_timings_and_curve_match_the_recorded_run(spec: Spec, folder: Path, traced: SimulationResult) -> None:
    result = traced
    assumptions = dict(result.assumed)
    assert re.match("measured: .* 4 workers", assumptions["gradients"])
    assert "steps of run" in assumptions["learning"]
    assert result == simulate(spec, trace=folder)  # nothing was timed here
    dynamic, full = result.row("dynamic"), result.row("full")
    assert dynamic.target_s is not None
    assert full.target_s is not None
    assert dynamic.target_s < full.target_s  # one of the four was five times slower


def test_a_trace_extrapolates_to_more_workers(spec: Spec, folder: Path, traced: SimulationResult) -> None:
    few, many = traced.row("full"), simulate(spec, trace=folder, workers=16).row("full")
    assert many.samples_per_s > 2 * few.samples_per_s


def test_with_another_optimizer_timings_are_traced_and_the_curve_is_measured(spec: Spec, folder: Path) -> None:
    other = digits_spec(Path(spec.state), quorum="dynamic", epochs=1, optimizer={"name": "adamw", "lr": 0.01})
    assert "measured here" in dict(simulate(other, trace=folder).assumed)["learning"]


def test_a_trace_with_local_steps_requires_the_same_local_steps(spec: Spec) -> None:
    local = digits_spec(Path(spec.state), epochs=2, local_steps=4)
    folder = start(local, open_pool=make_virtual_opener()).folder
    result = simulate(local, trace=folder, compute=True)
    assert re.match("measured: .* 4 workers", dict(result.assumed)["gradients"])
    with pytest.raises(CannotSimulate, match=r"train.local_steps 4.* 1"):
        simulate(spec, trace=folder)


def test_a_run_with_interrupted_late_gradients_cannot_be_a_trace(spec: Spec) -> None:
    interrupted = digits_spec(Path(spec.state), epochs=1, late="interrupt", micro_batch_size=10)
    folder = start(interrupted, open_pool=make_virtual_opener()).folder
    with pytest.raises(CannotSimulate, match=r"late: drop.*--latency"):
        simulate(interrupted, trace=folder)


def test_a_trace_with_another_batch_size_is_rejected(spec: Spec, folder: Path) -> None:
    with pytest.raises(CannotSimulate, match=r"train.batch_size 50.* 20"):
        simulate(digits_spec(Path(spec.state), batch_size=20), trace=folder)


def test_a_collective_run_is_traced_with_the_time_of_its_exchange(spec: Spec) -> None:
    collective = digits_spec(Path(spec.state), quorum="full", epochs=2, exchange="collective")
    folder = start(collective, open_pool=make_virtual_opener()).folder
    batches = [record for record in read_run(folder).journal.records() if isinstance(record, EventBatch)]
    assert simulate(collective, trace=folder).row("full").finish_s == pytest.approx(batches[-1].now_s, rel=0.25)
