"""A search delivers no model that is clearly worse than one it already had, and a merge says if it does."""

import pyarrow as pa
import pytest

from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.integration


def run(state, **verb):
    spec = {"task": "tests.support.digits_task:Digits", "state": str(state), "tracking": {"enabled": False}, **verb}
    return start(check(spec), open_pool=open_inline_pool)


def read_rows(outcome, name):
    with pa.OSFile(str(outcome.folder / "results" / f"{name}.arrow")) as file:
        return pa.ipc.open_file(file).read_all().to_pylist()


@pytest.mark.parametrize(("alpha", "is_worse"), [(-2.0, True), (0.5, False)])
def test_a_merge_names_the_source_that_beats_it(tmp_path, alpha, is_worse):
    parents = {"count": 2, "start_epochs": 0.3, "epochs": 2.0, "batch_size": 50}
    merge = {"workers": 2, "parents": parents, "method": {"task_arithmetic": {"alpha": alpha}}}
    outcome = run(tmp_path, merge=merge)
    best = max(row["value"] for row in read_rows(outcome, "candidates") if row["kind"] == "source")
    assert (outcome.metrics["validation_accuracy"] < 0.99 * best) == is_worse
    verdict = dict(outcome.rows)["verdict"]
    assert f"{best:.4g}" in verdict
    assert "worse" in verdict or not is_worse


def test_a_search_delivers_the_saved_trial_that_beats_its_retrained_model(tmp_path):
    """After a few steps the seed decides the accuracy, so the best of many trials is lucky."""
    search = {"workers": 2, "space": {"optimizer.lr": {"log": [0.05, 0.1]}}, "method": "random", "batch_size": 50}
    were_worse = []
    for seed, (trials, epochs) in enumerate([(12, 0.2), (12, 0.2), (12, 0.2), (1, 3.0), (1, 3.0)]):
        settings = {**search, "trials": trials, "epochs": epochs, "confirm": {"top": 1}}
        outcome = run(tmp_path, search=settings, seed=seed)
        best = max(row["value"] for row in read_rows(outcome, "trials"))
        assert outcome.metrics["validation_accuracy"] >= 0.99 * best
        were_worse.append(any("better than its retrained" in text for _, text in outcome.rows))
    assert any(were_worse)
