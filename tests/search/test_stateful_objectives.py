"""An objective with state gives Optuna's result on one worker, and is refused on several. Trials are real processes."""

import os
import random
import time
from pathlib import Path
from threading import Lock

import optuna
import pytest
import torch

import ripieno
from ripieno.errors import RunFailed, SpecInvalid
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.search.objective_validation import check_objective_search
from ripieno.orchestrator.spec import Spec
from tests.search.test_objective_processes import open_pool, search  # noqa: F401
from tests.support.digits_runs import StopAfter

pytestmark = pytest.mark.integration

XS = (0.5, 0.1, 0.7, 0.9, 0.3)
BEST = """
import os, pathlib, time, ripieno
low, seen = 9.0, []
def f(config):
    global low
    x = config["x"]
    if x == 0.7 and (end := pathlib.Path("end")).exists():
        exec(end.read_text())
    for step in range(1, 5):
        if (loss := x + 1 / step) < low:
            low = loss
            with open("saved", "a") as file:
                print(x, step, file=file)
        ripieno.report({"loss": loss}, step=step)
"""
GRID = {"objective": "best:f", "space": {"x": {"choice": list(XS)}}, "enqueue": [{"x": x} for x in XS], "workers": 1}
SAVED = [*(f"0.5 {step}" for step in range(1, 5)), "0.1 2", "0.1 3", "0.1 4"]


@pytest.fixture
def without_ray(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        "ripieno._api.searching.run", lambda spec, **_: start(check_statically(spec), open_pool=open_pool)
    )


def make_objective(before=lambda x: None):
    """Return an objective with each kind of state, and a function that reads that state."""
    calls, history, generator = 0, [], random.Random(0)

    class Model:
        def __init__(self, x):
            self.x = x

    class Objective:
        lowest, model = 9.0, None

        def __call__(self, trial):
            nonlocal calls
            before(x := trial.suggest_float("x", 0, 1))
            calls += 1
            history.append(x)
            if x == 0.9:
                raise ValueError(x)
            if x < self.lowest:
                self.lowest, self.model = x, Model(x)
            return x + calls + self.lowest + (0 if trial.user_attrs.get("ends") else generator.random())

    objective = Objective()
    return objective, lambda: (calls, history, objective.lowest, objective.model.x, type(objective.model) is Model)


def make_study(xs=XS, **attributes):
    study = optuna.create_study()
    for x in xs:
        study.enqueue_trial({"x": x}, user_attrs=attributes)
    return study


@pytest.mark.parametrize("has_study", [True, pytest.param(False, marks=pytest.mark.soak)])
def test_one_worker_gives_optunas_values_and_the_script_gets_the_state(without_ray, has_study):
    (plain, read_plain), (objective, read) = make_objective(), make_objective()
    expected, study = make_study(), make_study()
    expected.optimize(plain, len(XS), catch=ValueError)
    options = {"study": study} if has_study else {"enqueue": [{"x": x} for x in XS]}
    result = ripieno.search(objective, trials=len(XS), tracking={"enabled": False}, **options)
    assert result.trials["value"].to_pylist() == [trial.value for trial in expected.trials]
    assert read() == read_plain()


@pytest.mark.parametrize("end", [os._exit, pytest.param(time.sleep, marks=pytest.mark.soak)], ids=["crash", "timeout"])
def test_the_state_outlives_a_trials_process(without_ray, end):
    (plain, read_plain), (objective, read) = make_objective(), make_objective(lambda x: x == 0.7 and end(99))
    expected, study = make_study([x for x in XS if x != 0.7], ends=True), make_study(ends=True)
    expected.optimize(plain, len(XS) - 1, catch=ValueError)
    ripieno.search(objective, study=study, trials=len(XS), tracking={"enabled": False}, times={"hard_deadline_s": 5})
    assert [trial.value for trial in study.trials if trial.params["x"] != 0.7] == [t.value for t in expected.trials]
    assert read() == read_plain()


def test_weights_that_trials_load_into_a_model_reach_the_script(without_ray):
    kept, lowest = torch.nn.Linear(1, 1, bias=False), 9.0

    def objective(trial):
        nonlocal lowest
        if (x := trial.suggest_float("x", 0, 1)) < lowest:
            lowest = x
            kept.load_state_dict({"weight": torch.tensor([[x]])})
        return x

    ripieno.search(objective, study=make_study(), trials=len(XS), tracking={"enabled": False})
    assert (lowest, kept.weight.item()) == (min(XS), pytest.approx(min(XS)))


@pytest.mark.soak
def test_a_search_fails_if_it_loses_state_that_cannot_be_pickled(without_ray):
    held = []

    def objective(trial):
        if trial.suggest_float("x", 0, 1) == 0.7:
            os._exit(1)
        held.append(Lock())
        return len(held)

    study = make_study()
    with pytest.raises(RunFailed, match="`held`"):
        ripieno.search(objective, study=study, trials=len(XS), tracking={"enabled": False})
    assert [trial.value for trial in study.trials if trial.value] == [1, 2]


@pytest.mark.parametrize(
    "options",
    [
        {"stop": True},
        pytest.param({"prefetch": 3}, marks=pytest.mark.soak),
        pytest.param({"epochs": 3}, marks=pytest.mark.soak),  # each trial is stopped in its last report
    ],
    ids=["resumed", "prefetched", "stopped"],
)
def test_a_function_saves_its_best_model_as_in_a_plain_loop(search, options):  # noqa: F811
    Path("best.py").write_text(BEST)
    section = {key: value for key, value in options.items() if key != "stop"}
    outcome, _ = search(GRID | section, StopAfter(2) if "stop" in options else None)
    assert outcome.outcome == "done"
    saved = Path("saved").read_text().splitlines()
    assert [*dict.fromkeys(saved)] == SAVED  # a resume repeats the trial that was running
    assert saved[-1] == SAVED[-1]


@pytest.mark.soak
@pytest.mark.parametrize("reuse", [False, True])
def test_several_workers_refuse_state_unless_it_is_declared_harmless(search, reuse):  # noqa: F811
    Path("best.py").write_text(BEST)
    section = GRID | {"workers": 2, "reuse_processes": reuse}
    outcome, _ = search(section)
    assert (outcome.outcome, "`low`" in outcome.reason) == ("failed", True)
    assert search(section | {"harmless_state": True})[0].outcome == "done"


def test_a_best_score_that_the_code_shows_is_refused_before_any_trial(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("best.py").write_text(BEST.replace("9.0", "float('inf')"))

    def check(**changes):
        return list(check_objective_search(Spec.model_validate({"search": {**GRID, "metric": "loss", **changes}})))

    assert len(check(workers=2)) == 1
    assert not check(workers=2, harmless_state=True)
    assert not check()
    with pytest.raises(SpecInvalid, match="`low`"):
        ripieno.search("best:f", GRID["space"], metric="loss", workers=2, tracking={"enabled": False})
    assert not Path("saved").exists()
