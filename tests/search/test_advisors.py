"""A user's Tune objects and Optuna study through faults. The real engine runs its trials on threads of this process."""

import json
import os
import pickle
import signal
import sqlite3
import threading
from pathlib import Path

import numpy as np
import optuna
import pytest
from ray.tune import schedulers
from ray.tune.search.optuna import OptunaSearch

import ripieno
from ripieno import tune
from ripieno.errors import RunFailed
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.runs.lifecycle import run_lifecycle
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.search.trials.objective_pickling import dump_bytes
from ripieno.orchestrator.search.trials.optuna import optuna_storage_views
from ripieno.orchestrator.search.trials.search_trial_worker import make_debug_executor
from tests.support.tune_script import Descent, descend

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore::optuna.exceptions.ExperimentalWarning", "ignore:.* trials "),
]


class Crash(BaseException):
    """Ends the engine without a snapshot."""


class CrashAfter:
    def __init__(self, batches):
        self.left = batches

    def observe(self, batch, actions):
        self.left -= 1
        if not self.left:
            raise Crash


@pytest.fixture(autouse=True)
def observers(tmp_path, monkeypatch):
    def open_pool(started, spec, values):
        return InlinePool(spec.section.max_worker_count, make_debug_executor(spec, started, SharedValues(values)))

    def run(spec, ray_address):
        return run_lifecycle.start(check_statically({**spec, "tracking": {"enabled": False}}), **options)

    def resume(name, state="runs", ray_address=None):
        return run_lifecycle.resume(ripieno.runs(state=state)[0].folder, **options)

    options = {"open_pool": open_pool, "observers": []}
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAY_CHDIR_TO_TRIAL_DIR", "0")
    monkeypatch.setattr("ripieno._api.searching.run", run)
    monkeypatch.setattr("ripieno._api.run_functions.resume", resume)
    monkeypatch.setattr("ripieno.orchestrator.search.results.tables.draw_charts", lambda charts, _: [*charts])
    return options["observers"]


def make_tuner(trainable, space, run=None, name="search", **settings):
    settings = tune.TuneConfig(**{"metric": "loss", "mode": "min", "max_concurrent_trials": 1, **settings})
    run = tune.RunConfig(name=name, storage_path=str(Path.cwd()), verbose=0, **run or {})
    return tune.Tuner(trainable, param_space=space, tune_config=settings, run_config=run)


def list_ends(results):
    return [(result.config["lr"], result.metrics["training_iteration"], result.metrics["loss"]) for result in results]


SETTINGS = {
    "asha": lambda: {
        "scheduler": schedulers.ASHAScheduler(max_t=6, reduction_factor=2),
        "search_alg": OptunaSearch(sampler=optuna.samplers.TPESampler(seed=0, n_startup_trials=2)),
    },
    "pbt": lambda: {
        "scheduler": schedulers.PopulationBasedTraining(
            "training_iteration", perturbation_interval=2, custom_explore_fn=lambda old: {"lr": old["lr"] * 1.1}
        )
    },
}


@pytest.mark.parametrize("name", SETTINGS)
@pytest.mark.parametrize("batches", [17, *(pytest.param(n, marks=pytest.mark.soak) for n in (1, 14, 26))])
def test_a_search_that_crashed_ends_like_an_uninterrupted_one(observers, name, batches):
    def fit(folder):
        np.random.seed(0)
        return make_tuner(descend, {"lr": tune.uniform(0, 0.5)}, name=folder, num_samples=4, **SETTINGS[name]()).fit()

    expected = fit("whole")
    observers.append(CrashAfter(batches))
    with pytest.raises(Crash):
        fit("crashed")
    results = tune.Tuner.restore("crashed", descend).fit()
    assert list_ends(results) == list_ends(expected)
    assert [len(result.metrics_dataframe) for result in results] == [len(r.metrics_dataframe) for r in expected]
    assert replay(ripieno.runs(state="crashed")[0].folder).same


@pytest.mark.parametrize("synch", [False, True])
def test_pbt_copies_the_state_of_a_class_whatever_the_unit_of_time(synch):
    class Tokens(Descent):
        def step(self):
            return {**super().step(), "tokens": 4_000_000 * (self.iteration + 1)}

    scheduler = schedulers.PopulationBasedTraining(
        "tokens", perturbation_interval=8e6, custom_explore_fn=dict, synch=synch
    )
    run = {"stop": {"training_iteration": 8}}
    space = {"lr": tune.grid_search([0.5, 0.01])}
    results = make_tuner(tune.with_parameters(Tokens, start=1.0), space, run, scheduler=scheduler).fit()
    assert list_ends(results) == [(0.5, 8, 0.5**8)] * 2


def test_hyperband_pauses_trials_and_continues_the_best_from_its_checkpoint():
    space = {"lr": tune.grid_search([0.05 * n for n in range(1, 9)])}
    scheduler = schedulers.HyperBandScheduler(max_t=9)
    results = make_tuner(descend, space, scheduler=scheduler, max_concurrent_trials=None).fit()
    assert results.get_best_result().metrics_dataframe["step"].tolist() == [*range(10, 100, 10)]
    assert min(steps for _, steps, _ in list_ends(results)) < 9


class Fragile(tune.search.Searcher):
    told = 0

    def suggest(self, trial_id):
        if self.told == 2 and not Path("repaired").exists():
            raise LookupError("no idea")
        return {"lr": self.told}

    def on_trial_complete(self, trial_id, result=None, error=False):
        self.told += 1


def label(config, data):
    return {"loss": config["lr"], "data": data}


def test_a_searcher_that_raises_loses_no_trial_and_a_restore_uses_the_given_data():
    tuner = make_tuner(tune.with_parameters(label, data="old"), {}, search_alg=Fragile(), num_samples=4)
    with pytest.raises(RunFailed, match=r"Fragile\.suggest") as raised:
        tuner.fit()
    assert isinstance(raised.value.__cause__, LookupError)
    assert len(tuner.get_results()) == 2
    Path("repaired").touch()
    results = tune.Tuner.restore("search", tune.with_parameters(label, data="new")).fit()
    assert [(r.config["lr"], r.metrics["data"]) for r in results] == [(0, "old"), (1, "old"), (2, "new"), (3, "new")]
    assert replay(ripieno.runs(state="search")[0].folder).same


def test_a_callback_that_cannot_be_pickled_is_named_and_called_and_ctrl_c_returns_the_results():
    class Locked(tune.Callback):
        def __init__(self):
            self.lock = threading.Lock()
            self.seen = []

        def on_trial_complete(self, iteration, trials, trial, **info):
            self.seen.append(trial.last_result["loss"])
            if len(self.seen) == 2:
                signal.raise_signal(signal.SIGINT)

    callback = Locked()
    tuner = make_tuner(
        lambda config: {"loss": config["lr"]}, {"lr": tune.grid_search(range(9))}, {"callbacks": [callback]}
    )
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.warns(UserWarning, match="Locked"):
            results = tuner.fit()
    finally:
        signal.signal(signal.SIGINT, before)
    assert callback.seen == [0, 1]
    assert results.num_terminated == tuner.get_results().num_terminated == 2


@pytest.mark.parametrize("option", ["resume_errored", "restart_errored"])
def test_failed_trials_are_retried_and_repeated_after_a_fix(option):
    def broken(config):
        descend(config, steps=2)
        with Path("calls").open("a") as file:
            file.write(".")
        1 / (config["lr"] - 0.5)

    run = {"failure_config": tune.FailureConfig(max_failures=1)}
    results = make_tuner(broken, {"lr": tune.grid_search([0.5, 0.25])}, run).fit()
    assert ([type(error) for error in results.errors], Path("calls").read_text()) == ([ZeroDivisionError], "...")
    results = tune.Tuner.restore("search", descend, **{option: True}).fit()
    assert list_ends(results) == [(0.5, 9, 0.5**9), (0.25, 2, 0.75**2)]
    assert results[0].metrics["iterations_since_restore"] == (7 if option == "resume_errored" else 9)


def test_a_class_that_cannot_save_fails_when_it_is_paused_and_a_repeat_keeps_the_other_results():
    class Unsaved(Descent):
        def save_checkpoint(self, checkpoint_dir):
            1 / (self.config["lr"] - 0.5)
            super().save_checkpoint(checkpoint_dir)

    class Pausing(schedulers.FIFOScheduler):
        def on_trial_result(self, tune_controller, trial, result):
            return self.PAUSE

    trainable = tune.with_parameters(Unsaved, start=1.0)
    run = {"stop": {"training_iteration": 3}}
    first = make_tuner(trainable, {"lr": tune.grid_search([0.5, 0.25])}, run, scheduler=Pausing()).fit()
    for results in (first, tune.Tuner.restore("search", trainable, restart_errored=True).fit()):
        assert isinstance(results[0].error, ZeroDivisionError)
        assert results[1].metrics["loss"] == 0.75**3


def test_a_stopper_that_sees_all_trials_ends_an_endless_search():
    run = {"stop": tune.stopper.ExperimentPlateauStopper("loss", top=5)}
    assert len(make_tuner(lambda config: {"loss": 1}, {}, run, num_samples=-1).fit()) == 3  # it sees each result twice


def test_a_grid_of_configurations_with_names_logs_and_large_results():
    def train(config):
        print("trial", tune.get_context().get_trial_name())
        return {"loss": config["kind"](config["lr"]), "blob": os.urandom(1 << 20)}

    def name(trial):
        return f"lr{trial.config['lr']}"

    space = tune.grid_search([{"lr": 1.5, "kind": int}, {"lr": 2.5, "kind": float}])
    results = make_tuner(train, space, {"log_to_file": True}, trial_name_creator=name, trial_dirname_creator=name).fit()
    assert [(result.metrics["loss"], len(result.metrics["blob"])) for result in results] == [
        (1, 1 << 20),
        (2.5, 1 << 20),
    ]
    assert Path("search/lr2.5/stdout").read_text() == "trial lr2.5\n"
    Path("search").rename("moved")
    best = tune.ExperimentAnalysis("moved").best_trial
    assert json.loads(Path(best.path, "params.json").read_text())["lr"] == 1.5


def test_a_result_shows_the_values_that_the_function_derived():
    def train(config):
        config["model"]["depth"] = int(config["model"]["depth"])
        return {"loss": 0}

    (result,) = make_tuner(train, {"model": {"depth": 2.5, "kind": int}}).fit()
    assert result.config == {"model": {"depth": 2, "kind": int}}


def test_a_function_in_the_space_may_return_a_grid():
    space = {"n": tune.grid_search([1, 2]), "k": tune.sample_from(lambda c: tune.grid_search([*range(c["n"])]))}
    results = make_tuner(lambda config: {"loss": config["k"]}, space).fit()
    assert [(result.config["n"], result.metrics["loss"]) for result in results] == [(1, 0), (2, 0), (2, 1)]


def test_each_call_gets_its_own_parameters():
    def change(config, model, data, other):
        model["weight"] += 1
        data += 1
        return model["weight"], data.max(), other.min()

    trainable = tune.with_parameters(change, model={"weight": 0}, data=np.zeros(300_001), other=np.ones(200_000))
    received = pickle.loads(dump_bytes(trainable))
    assert [received({}) for _ in range(3)] == [(1, 1, 1)] * 3


def add(trial):
    depth = trial.suggest_int("depth", 0, 2)
    for step in range(depth):
        trial.report(step, step)
    return depth + trial.suggest_int("width", 0, 2)


@pytest.mark.parametrize("workers", [3, 12])
@pytest.mark.parametrize("grid", [False, True])
def test_an_exhaustive_sampler_tries_each_point_once(workers, grid):
    points = {"depth": range(3), "width": range(3)}
    study = optuna.create_study(
        sampler=optuna.samplers.GridSampler(points) if grid else optuna.samplers.BruteForceSampler(1)
    )
    ripieno.search(add, study=study, trials=30, workers=workers)
    assert sorted((t.params["depth"], t.params["width"]) for t in study.trials) == [divmod(n, 3) for n in range(9)]


def test_a_database_has_the_trials_before_a_crash_and_gets_the_rest_from_a_resume(observers):
    def count_complete():
        return len(study.get_trials(states=[optuna.trial.TrialState.COMPLETE]))

    study = optuna.create_study(storage="sqlite:///study.db", sampler=optuna.samplers.RandomSampler(0))
    observers.append(CrashAfter(14))
    with pytest.raises(Crash):
        ripieno.search(add, study=study, trials=8)
    assert 0 < count_complete() < 8
    assert ripieno._api.run_functions.resume("last").outcome == "done"
    assert count_complete() == 8


def test_a_locked_database_is_awaited(observers, monkeypatch):
    class Locker:
        def observe(self, batch, actions):
            if not other.in_transaction and len(waits) < 10:
                other.execute("BEGIN EXCLUSIVE")

    storage = optuna.storages.RDBStorage("sqlite:///study.db", {"connect_args": {"timeout": 0}})
    study = optuna.create_study(storage=storage)
    other = sqlite3.connect("study.db")
    waits = []
    monkeypatch.setattr(optuna_storage_views, "sleep", lambda _: waits.append(other.rollback()))
    observers.append(Locker())
    ripieno.search(add, study=study, trials=5)
    assert (len(waits), [trial.state.name for trial in study.trials]) == (10, ["COMPLETE"] * 5)
