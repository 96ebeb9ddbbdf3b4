"""A release's experiments of `ripieno.tune` are restored. They hold pickles that name classes of that release."""

import json
from pathlib import Path

import pytest

import ripieno
from ripieno import tune
from tests.compat.compat_tune import RATES, STEPS
from tests.compat.stored_releases import EIGHTH, FIFTH, SEVENTH, SIXTH
from tests.support.forked_command import Command

pytestmark = pytest.mark.slow

PATIENCE_S = 250.0


def check_results(folder):
    results = tune.Tuner.restore(folder).get_results()
    assert [result.config["lr"] for result in results] == RATES
    assert results.get_best_result().config["lr"] == max(RATES)
    for result in results:
        loss = pytest.approx((1 - result.config["lr"]) ** STEPS)
        assert result.metrics["loss"] == loss
        assert json.loads(Path(result.checkpoint.path, "state.json").read_text()) == {"step": STEPS, "weight": loss}
    assert [run.status for run in ripieno.runs(state=folder)] == ["done"]


def finish(folder):
    tune.Tuner.restore(folder).fit()


@pytest.mark.parametrize("release", [FIFTH, SIXTH, SEVENTH, EIGHTH])
def test_a_finished_experiment_gives_its_results(unpack, release):
    check_results(unpack(release, "grid", state="tune") / "grid")


@pytest.mark.parametrize("release", [FIFTH, SIXTH, SEVENTH, EIGHTH])
def test_a_killed_experiment_is_finished(unpack, release, project):
    folder = unpack(release, "grid-killed", state="tune") / "grid-killed"
    with Command(f"{__name__}:finish", str(folder), output=project / "output", folder=project) as process:
        assert process.wait(PATIENCE_S) == 0, process.read_output()
    check_results(folder)


def test_trials_after_the_last_snapshot_can_be_read(unpack):
    folder = unpack(SIXTH, "grid-killed", state="tune") / "grid-killed"
    assert [result.config["lr"] for result in tune.Tuner.restore(folder).get_results()] == RATES[:3]
    trials = ripieno.SearchResult.load("last", state=folder, so_far=True).trials
    assert trials["config.lr"].to_pylist() == RATES[:3]


def list_trials(folder):
    """Return each trial's rate, its steps, its loss, and the losses that the searcher knew when it suggested it."""
    results = tune.Tuner.restore(folder).get_results()
    return [
        (each.config["lr"], each.metrics["training_iteration"], each.metrics["loss"], each.config["earlier_loss"])
        for each in results
    ]


def test_a_stopped_experiment_continues_with_the_state_of_its_searcher_and_scheduler(unpack, project):
    state = unpack(SEVENTH, "stateful", "stateful-stopped", state="tune")
    folder = state / "stateful-stopped"
    expected = list_trials(state / "stateful")
    assert [steps for _, steps, *_ in expected] == [STEPS, STEPS, STEPS, 1, STEPS]
    assert [run.status for run in ripieno.runs(state=folder)] == ["interrupted"]
    *finished, unfinished = list_trials(folder)
    assert finished == expected[:2]
    assert unfinished[:2] == (RATES[2], 2)

    with Command(f"{__name__}:finish", str(folder), output=project / "output", folder=project) as process:
        assert process.wait(PATIENCE_S) == 0, process.read_output()
    assert list_trials(folder) == expected
    (run,) = ripieno.runs(state=folder)
    assert run.status == "done"
