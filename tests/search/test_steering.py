"""Orders to searches whose trials run in real processes, and the confirmation of their finalists."""

import random
import sys
import time
from pathlib import Path

import optuna
import pytest

import ripieno
from ripieno.errors import OrderRefused
from ripieno.orchestrator.runs.lifecycle import order_inbox, order_sending, run_lifecycle
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import Search
from tests.search.test_objective_processes import open_pool
from tests.support.tracked_runs import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore::optuna.exceptions.ExperimentalWarning", "ignore::FutureWarning"),
]

SPACE = {"x": ripieno.Float(0, 1)}
STUCK = 2


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


class Crash(BaseException):
    """Ends the engine without a snapshot."""


class Owner:
    """Gives its orders once the trial STUCK has reported. That trial never ends by itself."""

    def __init__(self):
        self.orders = []
        self.state = "runs"
        self.crashes = ""

    def observe(self, batch, actions):
        if self.orders and Path("stuck").exists():
            if self.crashes == "before":
                raise Crash
            self.give_orders()
        if self.crashes == "after" and any(item.work.params.get("trial") == STUCK + 2 for item in actions.submit):
            raise Crash

    def give_orders(self):
        while self.orders:
            ripieno.steer("last", state=self.state, **self.orders.pop(0))


@pytest.fixture(autouse=True)
def owner(tmp_path, monkeypatch):
    def run(spec, ray_address):
        spec = check_statically({**spec, "tracking": {"enabled": False}})
        return run_lifecycle.start(spec, open_pool=open_pool, observers=[owner])

    owner = Owner()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("ripieno._api.searching.run", run)
    monkeypatch.setattr("ripieno.orchestrator.search.results.tables.draw_charts", lambda charts, _: [*charts])
    monkeypatch.setattr("ripieno.orchestrator.search.strategy.objective_function_search.PROGRESS_S", 0.1)
    monkeypatch.setattr(order_sending, "ANSWER_S", 0.0)  # the owner acts on the engine's own thread
    return owner


def start_search(kind, owner, trials):
    marker = Path("stuck").absolute()

    def train(x, report):
        report(x + 5)
        if ripieno.get_trial().number == STUCK:
            marker.touch()
            time.sleep(600)
        return x

    def objective(trial):
        return train(trial.suggest_float("x", 0, 1), lambda value: trial.report(value, 1))

    if kind == "function":
        ripieno.search(lambda c: train(c["x"], ripieno.report), SPACE, mode="min", method="tpe", trials=trials)
    elif kind == "optuna":
        ripieno.search(objective, trials=trials)
    elif kind == "study":
        ripieno.search(objective, study=optuna.create_study(), trials=trials)
    else:
        from ray.tune import report

        from ripieno import tune

        owner.state = Path("results/sweep").absolute()
        options = {"search_alg": "optuna", "scheduler": "median_stopping_rule"} if kind == "tune searcher" else {}
        tune.run(
            lambda config: {"loss": train(config["x"], lambda loss: report({"loss": loss}))},
            config={"x": tune.uniform(0, 1)},
            metric="loss",
            mode="min",
            num_samples=trials,
            max_concurrent_trials=1,
            storage_path=str(owner.state.parent),
            name="sweep",
            **options,
        )


def complete_search(kind, owner, trials):
    if owner.crashes:
        with pytest.raises(Crash):
            start_search(kind, owner, trials)
        owner.give_orders()
        run_lifecycle.resume(ripieno.runs(state=owner.state)[0].folder, open_pool=open_pool)
    else:
        start_search(kind, owner, trials)
    result = ripieno.SearchResult.load("last", state=owner.state)
    assert replay(result.outcome.folder).same
    return result


@pytest.mark.parametrize(("first", "crashes"), [(4, "after"), soak(500, ""), soak(500, "before")])
@pytest.mark.parametrize("kind", [soak("function"), soak("optuna"), "study", "tune", soak("tune searcher")])
def test_a_search_changes_its_total_adds_a_trial_and_stops_one(owner, kind, first, crashes):
    owner.crashes = crashes
    owner.orders = [{"trials": 6}, {"add": {"x": 0.0}}, {"stop_trial": STUCK}]
    result = complete_search(kind, owner, first)
    assert result.trials["status"].to_pylist() == ["stopped" if n == STUCK else "done" for n in range(7)]
    assert [x == 0 for x in result.trials["config.x"].to_pylist()] == [n == STUCK + 1 for n in range(7)]
    assert result.best_config == {"x": 0.0}
    if kind.startswith("tune"):
        analysis = sys.modules["ripieno.tune"].ExperimentAnalysis(owner.state)
        assert ([trial.status for trial in analysis.trials], analysis.best_config) == (["TERMINATED"] * 7, {"x": 0.0})


@pytest.mark.parametrize("crashes", ["before", soak("")])
@pytest.mark.parametrize("kind", ["function", soak("optuna"), soak("study"), soak("tune")])
def test_a_search_finishes_with_its_best_trial_and_takes_no_further_order(owner, kind, crashes):
    owner.crashes = crashes
    owner.orders = [{"finish": True}]
    result = complete_search(kind, owner, 1000)
    assert result.trials["status"].to_pylist() == ["done", "done", "stopped"]
    assert result.best_value == min(result.trials["config.x"].to_pylist()[:2])
    with pytest.raises(OrderRefused, match="has finished"):
        ripieno.steer("last", trials=5, state=owner.state)


def test_an_order_that_was_journaled_but_not_answered_takes_effect_once(owner, monkeypatch):
    def crash(*_):
        monkeypatch.setattr(order_inbox, "write_answer", write_answer)
        raise Crash

    write_answer = order_inbox.write_answer
    monkeypatch.setattr(order_inbox, "write_answer", crash)
    owner.crashes = "in the answer"
    owner.orders = [{"add": {"x": 0.0}}, {"stop_trial": STUCK}]
    values = complete_search("function", owner, 4).trials["config.x"].to_pylist()
    assert (len(values), values.count(0.0)) == (5, 1)


@pytest.mark.soak
@pytest.mark.parametrize(("given", "cause"), [({"x": 2.0}, "x is 2.0"), ({"y": 0.5}, "'y' is not among")])
@pytest.mark.parametrize("kind", ["optuna", "tune"])
def test_a_value_outside_the_space_of_another_library_is_refused(owner, kind, given, cause):
    owner.orders = [{"add": given}, {"stop_trial": STUCK}]
    if kind == "optuna":
        with pytest.raises(OrderRefused, match=cause):
            start_search(kind, owner, 4)
        return
    result = complete_search(kind, owner, 4)  # only its engine knows the space
    assert result.trials.num_rows == 4
    assert cause in min(result.outcome.folder.glob("orders/*.answer")).read_text()


@pytest.mark.parametrize(
    ("order", "cause"),
    [
        ({}, "but has none"),
        ({"trials": 5, "finish": True}, "trials and finish"),
        ({"trials": 0}, "trials is 0"),
        ({"trials": True}, "trials is True"),
        ({"budget_s": float("nan")}, "budget_s is nan"),
        ({"stop_trial": -1}, "stop_trial is -1"),
        ({"add": "x=1"}, "add is 'x=1'"),
        ({"add": {"x": object}}, "add is"),
        ({"trials": 5, "confirm": False}, "only an order to finish"),
    ],
)
def test_an_invalid_order_is_refused_by_name(order, cause):
    with pytest.raises(OrderRefused, match=cause):
        ripieno.steer("last", **order)


@pytest.mark.parametrize("kind", ["function", soak("command")])
def test_finalists_are_repeated_with_the_next_seeds(kind):
    def train(config):
        return {"loss": config["x"] + random.random(), "used": ripieno.get_trial().seed}

    code = "import json, random; random.seed({seed}); "
    code += "print('RIPIENO_METRICS', json.dumps(dict(loss={x} + random.random(), used={seed})))"
    objective = train if kind == "function" else [sys.executable, "-c", code]
    options = {"metric": "loss", "method": "random", "seed": 7}
    result = ripieno.search(objective, SPACE, trials=4, confirm={"top": 3, "seeds": 2}, **options)
    rows = result.trials.to_pylist()
    finalists = sorted(rows[:4], key=lambda row: row["value"])[:3]
    expected = [(row["trial"], s, row["config.x"] + random.Random(s).random()) for row in finalists for s in (8, 9)]
    assert [(row["repeats"], row["metric.used"], row["value"]) for row in rows[4:]] == expected
    assert {row["metric.used"] for row in rows[:4]} == {7}
    assert result.best_config == {"x": min(row["config.x"] for row in finalists)}
    extended = ripieno.search(objective, SPACE, trials=1, extends="last", **options).trials.to_pylist()
    assert [row["rank"] is None for row in extended] == [4 <= number < 10 for number in range(11)]


@pytest.mark.soak
@pytest.mark.parametrize("order", [{"finish": True}, {"stop_trial": 0}])
def test_tune_gets_the_result_and_checkpoint_at_which_an_order_stops_a_trial(owner, monkeypatch, tmp_path, order):
    from ripieno import tune

    monkeypatch.setattr("ripieno.orchestrator.search.strategy.objective_function_search.PROGRESS_S", 600)
    owner.state = tmp_path / "results/sweep"
    saves = []

    def observe(batch, actions):
        if len(saves) == 1:  # this batch has the first result, and the next one the second checkpoint
            saves.append(ripieno.steer("last", state=owner.state, **order))
        saves.extend(done for done in actions.completed if "saved" in done.result.metrics)

    def take(inbox, take=order_inbox.OrderInbox.take):
        inbox._found = order_inbox.read_orders(inbox._run.files, inbox._answers)
        return take(inbox)

    def train(config):
        for step in range(1, 100):
            (tmp_path / "saved/step").write_text(str(step))
            tune.report({"score": step}, checkpoint=tune.Checkpoint.from_directory(tmp_path / "saved"))

    Path("saved").mkdir()
    owner.observe = observe
    monkeypatch.setattr(order_inbox.OrderInbox, "take", take)
    analysis = tune.run(train, metric="score", mode="max", storage_path=str(owner.state.parent), name="sweep")
    best = ripieno.SearchResult.load("last", state=owner.state).best_value
    assert best == analysis.best_result["score"] == int(Path(analysis.best_checkpoint.path, "step").read_text()) < 99


@pytest.mark.soak
def test_a_tune_checkpoint_is_freed_if_its_own_result_ends_its_use(owner, tmp_path):
    from ripieno import tune

    def train(config):
        tune.report({"score": 1}, checkpoint=tune.Checkpoint.from_directory(tmp_path / "saved"))

    def count_stored():
        return len([*tmp_path.glob("sweep/*/values/checkpoints/trial-*")])

    Path("saved").mkdir()
    Path("saved/weights").touch()
    keep = Search.model_fields["keep"].default
    owner.observe = lambda *_: until(lambda: count_stored() <= keep + 2, 20)
    options = {"stop": {"score": 1}, "num_samples": keep + 5, "max_concurrent_trials": 1}
    analysis = tune.run(train, metric="score", mode="max", storage_path=str(tmp_path), name="sweep", **options)
    assert all(Path(trial.checkpoint.path, "weights").exists() for trial in analysis.trials)


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["hyperband", "pbt"])
def test_a_synchronous_scheduler_never_waits_for_a_stopped_trial(owner, tmp_path, kind):
    from ray.tune.schedulers import HyperBandScheduler, PopulationBasedTraining

    from ripieno import tune

    class Counter(tune.Trainable):
        def step(self):
            if ripieno.get_trial().number == 3 and not (tmp_path / "stuck").exists():
                (tmp_path / "stuck").touch()
                while not (tmp_path / "ordered").exists():
                    time.sleep(0.05)
            return {"score": self.config["x"]}

        def save_checkpoint(self, folder):
            return {"x": 0}

        def load_checkpoint(self, saved):
            pass

    def observe(batch, actions, observe=owner.observe):
        observe(batch, actions)
        if batch.orders:
            Path("ordered").touch()

    owner.observe = observe
    owner.state = tmp_path / "sweep"
    owner.orders = [{"stop_trial": 3}]
    space = {"x": tune.uniform(0, 1)}
    scheduler = PopulationBasedTraining("training_iteration", None, None, 3, hyperparam_mutations=space, synch=True)
    options = {"scheduler": scheduler if kind == "pbt" else HyperBandScheduler(max_t=9), "config": space}
    options |= {"stop": {"training_iteration": 9}, "num_samples": 4 if kind == "pbt" else 8}
    analysis = tune.run(Counter, metric="score", mode="max", storage_path=str(tmp_path), name="sweep", **options)
    lengths = {trial.number: trial.last_result.get("training_iteration", 0) for trial in analysis.trials}
    assert max(lengths.values()) == 9
    assert (lengths[3] == 9) == (kind == "pbt")  # which refuses the order
