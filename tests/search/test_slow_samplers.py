"""Running trials go on while a sampler or a database is at work. The trials run in real processes.

In most tests, a slow call returns only after another trial has had several answers from the engine.
"""

import random
import time
from pathlib import Path

import optuna
import pytest

import ripieno
from ripieno.orchestrator.runs.lifecycle import choice_threads, run_lifecycle
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.search.methods import samplers
from tests.search.test_objective_processes import open_pool
from tests.search.test_optuna_sequences import summarize
from tests.search.test_search_run import search_spec
from tests.support.optuna_objectives import discrete, mixed
from tests.support.slow_samplers import Gate, GatedSampler, GatedStorage

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore::optuna.exceptions.ExperimentalWarning", "ignore::FutureWarning"),
]

CRASHES = ["", *(pytest.param(kind, marks=pytest.mark.soak) for kind in ("at once", "after a snapshot"))]


class Crash(BaseException):
    """Ends the engine without a snapshot."""


class CrashWhilePending:
    def __init__(self, gate, batches=0):
        self.gate = gate
        self.left = batches

    def observe(self, batch, actions):
        self.left -= self.gate.has("entered")
        if self.left < 0:
            self.gate.set("open")
            raise Crash


@pytest.fixture(autouse=True)
def observers(tmp_path, monkeypatch):
    def run(spec, ray_address):
        spec = check_statically({**spec, "tracking": {"enabled": False}})
        return run_lifecycle.start(spec, open_pool=open_pool, observers=observers)

    def resume(name, state="runs", ray_address=None):
        return run_lifecycle.resume(ripieno.runs(state=state)[0].folder, open_pool=open_pool)

    observers = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("ripieno._api.searching.run", run)
    monkeypatch.setattr("ripieno._api.run_functions.resume", resume)
    monkeypatch.setattr("ripieno.orchestrator.search.results.tables.draw_charts", lambda charts, _: [*charts])
    monkeypatch.setattr(choice_threads, "PATIENCE_S", 0.0)  # almost every choice is pending at first
    return observers


@pytest.fixture
def gate(tmp_path):
    return Gate(tmp_path)


def run_search(gate, observers, crashes, *arguments, **options):
    if crashes == "after a snapshot":
        options["times"] = {"snapshot_s": 0.001}
    if crashes:
        observers.append(CrashWhilePending(gate, batches=0 if crashes == "at once" else 2))
        with pytest.raises(Crash):
            ripieno.search(*arguments, workers=2, **options)
        ripieno._api.run_functions.resume("last")
    else:
        ripieno.search(*arguments, workers=2, **options)
    result = ripieno.SearchResult.load("last")
    assert gate.has("passed")
    assert result.trials["status"].to_pylist() == ["done"] * options["trials"]
    assert replay(result.outcome.folder).same
    return result


@pytest.mark.parametrize("crashes", CRASHES)
def test_a_trial_is_judged_while_our_sampler_is_at_work(gate, observers, monkeypatch, crashes):
    def objective(config):
        if ripieno.get_trial().number == 0:
            gate.open_after(lambda step: ripieno.report({"loss": 0.0}, step=step))
        return config["x"]

    ask = samplers._ask_optuna
    monkeypatch.setattr(samplers, "_ask_optuna", lambda *given: gate.enter() or ask(*given))
    method = {"median": {"propose": "tpe", "startup": 1}}
    run_search(gate, observers, crashes, objective, {"x": ripieno.Float(0, 1)}, metric="loss", method=method, trials=5)


@pytest.mark.parametrize("crashes", CRASHES)
@pytest.mark.parametrize(
    "slow",
    ["after_trial", *(pytest.param(name, marks=pytest.mark.soak) for name in ("before_trial", "sample_independent"))],
)
def test_a_trial_asks_its_pruner_while_the_sampler_of_a_study_is_at_work(gate, observers, slow, crashes):
    def objective(trial):
        if trial.number == 0:
            gate.open_after(lambda step: trial.report(1.0, step) or trial.should_prune())
            return 2.0
        trial.report(0.5, 7)
        return trial.suggest_float("x", 0, 1) - (trial.number == 1)

    study = optuna.create_study(sampler=GatedSampler(gate, slow))
    result = run_search(gate, observers, crashes, objective, study=study, trials=4)
    trials = (result.to_optuna() if crashes else study).trials
    assert [trial.value for trial in trials] == result.trials["value"].to_pylist()
    assert [trial.intermediate_values for trial in trials[1:]] == [{7: 0.5}] * 3
    assert result.best_value == min(trial.value for trial in trials[2:])  # trial 1 violates the sampler's constraint


@pytest.mark.soak
def test_a_trial_reports_while_the_database_is_at_work(gate):
    def objective(trial):
        trial.report(0.0, 0)
        gate.open_after(lambda step: trial.report(step, step) or trial.set_user_attr("step", step))
        return 1.0

    study = optuna.create_study(storage=GatedStorage(gate))
    ripieno.search(objective, study=study, trials=1)
    assert gate.has("passed")
    assert (study.trials[0].intermediate_values, study.trials[0].user_attrs) == ({n: n for n in range(4)}, {"step": 3})


@pytest.mark.soak
@pytest.mark.parametrize("storage", ["sqlite:///study.db", "sqlite:///:memory:"])
def test_one_worker_draws_the_sequence_of_optuna(storage):
    ours, oracle = (optuna.create_study(storage=s, sampler=optuna.samplers.TPESampler(seed=1)) for s in (storage, None))
    oracle.optimize(mixed, 16)
    ripieno.search(mixed, study=ours, trials=16)
    assert summarize(ours) == summarize(oracle)


@pytest.mark.soak
def test_one_worker_draws_the_same_sequence_as_without_threads(monkeypatch):
    def search():
        options = {"mode": "min", "method": {"tpe": {"startup": 2}}, "trials": 8}
        return ripieno.search(lambda config: config["x"], {"x": ripieno.Float(0, 1)}, **options).trials["value"]

    values = search()
    monkeypatch.setattr(samplers.ModelBasedSampler, "is_slow", False)
    assert search() == values


@pytest.mark.soak
@pytest.mark.parametrize("grid", [False, True])
def test_an_exhaustive_sampler_tries_each_point_once(grid):
    points = {"n": range(1, 4), "m": range(3)}
    sampler = optuna.samplers.GridSampler(points) if grid else optuna.samplers.BruteForceSampler(1)
    study = optuna.create_study(storage="sqlite:///study.db", sampler=sampler)
    ripieno.search(discrete, study=study, trials=30, workers=3)
    assert sorted((t.params["n"] - 1, t.params["m"]) for t in study.trials) == [divmod(n, 3) for n in range(9)]


@pytest.mark.soak
@pytest.mark.parametrize("crashes", [False, True])
def test_a_trial_asks_its_scheduler_while_a_tune_searcher_is_at_work(gate, observers, crashes):
    from ripieno import tune

    class Counter(tune.search.Searcher):
        calls = 0
        is_busy = False

        def suggest(self, trial_id):
            self.is_busy = True
            self.calls += 1
            if self.calls == 4:
                gate.enter()
            time.sleep(0.01)
            self.is_busy = False
            return {"n": self.calls}

        def on_trial_complete(self, trial_id, result=None, error=False):
            assert not self.is_busy
            gate.set(f"told {result['loss']}")

    def trainable(config):
        if config["n"] == 1:
            gate.open_after(lambda step: tune.report({"loss": 1}))
        tune.report({"loss": config["n"]})

    scheduler = tune.schedulers.ASHAScheduler(grace_period=50)
    searcher = Counter(metric="loss", mode="min")
    settings = tune.TuneConfig("min", "loss", searcher, scheduler, num_samples=6, max_concurrent_trials=2)
    run = tune.RunConfig(name="search", storage_path=str(Path.cwd()), verbose=0)
    tuner = tune.Tuner(tune.with_resources(trainable, {"cpu": 0.25}), tune_config=settings, run_config=run)
    if crashes:
        observers.append(CrashWhilePending(gate))
        with pytest.raises(Crash):
            tuner.fit()
        tuner = tune.Tuner.restore("search", trainable)
    assert [result.metrics["loss"] for result in tuner.fit()] == [1, 2, 3, 4, 5, 6]
    assert all(map(gate.has, ["passed", *(f"told {n}" for n in range(1, 7))]))
    assert replay(ripieno.runs(state="search")[0].folder).same


@pytest.mark.soak
def test_a_slow_tune_searcher_draws_no_random_number_twice():
    from ripieno import tune

    class Slow(tune.search.Searcher):
        def suggest(self, trial_id):
            time.sleep(0.05)
            return {"draws": [random.random() for _ in range(50)]}

        def on_trial_complete(self, trial_id, result=None, error=False):
            pass

    def trainable(config):
        time.sleep(0.2)
        return {"loss": config["draws"][0]}

    searcher = Slow(metric="loss", mode="min")
    settings = tune.TuneConfig("min", "loss", searcher, num_samples=8, max_concurrent_trials=2)
    run = tune.RunConfig(name="search", storage_path=str(Path.cwd()), verbose=0)
    results = tune.Tuner(tune.with_resources(trainable, {"cpu": 0.25}), tune_config=settings, run_config=run).fit()
    assert len({draw for result in results for draw in result.config["draws"]}) == 8 * 50


@pytest.mark.soak
@pytest.mark.parametrize("order", [{"add": {"x": 0.125}}, {"trials": 2}, {"finish": True}])
def test_an_order_is_followed_while_our_sampler_is_at_work(gate, monkeypatch, order):
    def objective(config):
        if ripieno.get_trial().number == 0:
            gate.enter()
        return config["x"]

    def steer_and_ask(*given):
        if not gate.has("open"):
            ripieno.steer("last", **order)
            gate.set("open")
        return ask(*given)

    ask = samplers._ask_optuna
    monkeypatch.setattr(samplers, "_ask_optuna", steer_and_ask)
    options = {"mode": "min", "method": {"tpe": {"startup": 1}}, "trials": 4, "workers": 2}
    result = ripieno.search(objective, {"x": ripieno.Float(0, 1)}, **options)
    assert result.trials["value"].to_pylist()[2:3] == ([0.125] if "add" in order else [])
    assert replay(result.outcome.folder).same


@pytest.mark.soak
def test_a_study_is_finished_while_it_is_told_of_a_trial(gate, monkeypatch):
    def objective(trial):
        if trial.number == 0:
            gate.enter()
        return -trial.number

    def steer(sampler, study, trial, *end):
        if trial.number == 2:
            ripieno.steer("last", finish=True)
            gate.set("open")

    monkeypatch.setattr(optuna.samplers.RandomSampler, "after_trial", steer)
    study = optuna.create_study(sampler=optuna.samplers.RandomSampler(0))
    result = ripieno.search(objective, study=study, trials=9, workers=2)
    assert (result.best_value, study.best_value, len(result.trials)) == (-2, -2, 3)
    assert all(trial.state.is_finished() for trial in study.trials)
    assert replay(result.outcome.folder).same


@pytest.mark.soak
def test_a_search_of_a_task_runs_all_trials_and_replays(tmp_path):
    spec = search_spec(tmp_path, {"asha": {"propose": "tpe", "startup": 2}}, workers=2, trials=6)
    outcome = run_lifecycle.start(spec, open_pool=open_pool)
    trials = ripieno.SearchResult.load("last", state=outcome.folder.parent).trials
    assert (outcome.outcome, len(trials), replay(outcome.folder).same) == ("done", 6, True)
