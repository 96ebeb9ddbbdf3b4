"""A search warns of an objective that keeps state between trials. The trials run in real processes."""

from pathlib import Path

import optuna
import pytest
from structlog.testing import capture_logs

import ripieno
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from tests.search.test_objective_processes import open_pool, search  # noqa: F401

pytestmark = pytest.mark.integration


def test_the_changed_value_is_named_once_in_the_log_the_summary_and_a_warning(tmp_path, monkeypatch):
    lowest = float("inf")

    def objective(trial):
        nonlocal lowest
        loss = trial.suggest_float("x", -5, 5) ** 2
        lowest = min(lowest, loss)
        return loss

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        "ripieno._api.searching.run", lambda spec, **_: start(check_statically(spec), open_pool=open_pool)
    )
    with pytest.warns(UserWarning, match="`lowest`") as caught, capture_logs() as log:
        result = ripieno.search(objective, study=optuna.create_study(), trials=3, tracking={"enabled": False})
    for texts in (log, result.outcome.rows, caught):
        assert sum("`lowest`" in str(text) for text in texts) == 1
    assert [warning.filename for warning in caught if "`lowest`" in str(warning)] == [__file__]


@pytest.mark.soak
@pytest.mark.parametrize("reuse", [False, True])
def test_a_container_in_another_module_of_an_imported_objective_is_named(search, reuse):  # noqa: F811
    Path("books.py").write_text("losses = []")
    Path("noting.py").write_text("import books\ndef f(config):\n    books.losses.append(1)\n    return config['x']")
    outcome, _ = search({"objective": "noting:f", "space": {"x": {"int": [1, 3]}}, "reuse_processes": reuse})
    assert ["`books.losses`" in text for label, text in outcome.rows if label == "warning"] == [True]
