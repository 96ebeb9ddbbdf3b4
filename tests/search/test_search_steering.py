"""Orders at any time, under any faults: each has its effect, and snapshots and the journal reproduce the run."""

from random import Random

import pytest

from ripieno.orchestrator.engine.core.messages import CHECKPOINT, Order, Ref
from ripieno.orchestrator.engine.core.objective_function_trial_requests import ENDED, METRIC, POINT, RUN_TRIAL, SECONDS
from ripieno.orchestrator.engine.journal.record_serialization import decode, encode
from ripieno.orchestrator.engine.journal.snapshots import to_json
from ripieno.orchestrator.engine.worker_pools.latency_models import Latency, ShiftedExponential
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults, VirtualPool
from ripieno.orchestrator.records.stored_specs import parse_stored
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.spec import Spec
from tests.support.invariant_checking_core import copy_by_snapshot

pytestmark = pytest.mark.simulation


RATE = "optimizer.lr"
EPOCHS = 9
KINDS = ("task", "function")
OPEN_METHODS = ("random", "grid", "asha", "hyperband", "median")
FIXED_METHODS = ("successive_halving", "pbt")
CRASHES = Faults(crash=0.02, back_s=1.5, duplicate=0.1)


def compute_loss(rate, epoch, seed=None):
    """The best rate is 0.3, but with any other seed than the search's, a higher one is better."""
    return abs(rate - (0.3 if seed is None else 1.0)) + 1 / epoch + (seed or 0) / 100


class Search:
    """A search on three virtual workers, whose core is rebuilt from a snapshot after every order."""

    def __init__(self, kind, method="random", faults=None, seed=0, **options):
        section = {"workers": 3, "min_workers": 1, "metric": "loss", "trials": 12, "epochs": EPOCHS}
        section |= {"method": {"grid": {"values": 20}} if method == "grid" else method}
        section |= {"space": {RATE: {"float": [0.01, 1.0]}}, **options}
        data = {"task": "a:B", "search": section} if kind == "task" else {"search": {"objective": "a:b", **section}}
        self.kind = kind
        self.spec = Spec.model_validate(data)
        self.core = self.build()
        latency = Latency(ShiftedExponential(0.7))
        self.pool = VirtualPool(
            3, self.execute, seed=seed, latency=latency, faults=faults, slots=self.spec.search.slots
        )
        self.processes = {}
        self.journal = []
        self.rows = []

    def build(self):
        return build_core(self.spec, ready=True)

    def execute(self, work):
        params = work.params
        if work.kind == "trial":
            outputs = {name: Ref(f"{work.id}.{name}") for name in ("weights", "optimizer")}
            return outputs, {"samples": 99.0, "validation_loss": compute_loss(params["optimizer"]["lr"], params["end"])}
        if work.kind != RUN_TRIAL:
            return {}, {"validation_samples": 8.0, "test_samples": 8.0, "samples": 8.0, "loss": 1.0}
        if "config" in params:
            self.processes[params["trial"]] = params["config"][RATE], params.get("resume", [0])[0], params.get("seed")
        rate, epoch, seed = self.processes[params["trial"]]
        epoch = min(epoch + 1, EPOCHS)
        self.processes[params["trial"]] = rate, epoch, seed
        loss = compute_loss(rate, epoch, seed)
        metrics = {SECONDS: epoch, ENDED: epoch == EPOCHS, f"{METRIC}loss": loss, f"{POINT}{epoch}": loss}
        return {CHECKPOINT: Ref(f"{work.id}.{CHECKPOINT}")}, metrics

    @property
    def trials(self):
        return (self.core.strategy.table if self.kind == "task" else self.core.strategy.progress).trials

    def handle(self, *orders):
        batch = self.pool.wait(self.core.state.now_s if orders else self.core.deadline_s)._replace(orders=orders)
        actions = self.core.handle(batch)
        self.journal.append(encode(batch._replace(choices=self.core.choices.made)))
        self.pool.submit(actions.submit)
        self.rows += actions.rows

    def advance(self, batches):
        for _ in range(batches):
            if not self.core.finished:
                self.handle()
        return self

    def order(self, kind, value):
        order = Order(str(len(self.journal)), kind, value)
        self.handle(order)
        self.core = copy_by_snapshot(self.core, self.build())
        return self.core.state.answers[order.id]

    def complete(self):
        assert self.advance(5000).core.finished
        replayed = self.build()
        for record in self.journal:
            replayed.handle(decode(record))
        assert replayed.state.decisions == self.core.state.decisions
        assert to_json(replayed.strategy.state) == to_json(self.core.strategy.state)
        assert not {trial.status for trial in self.trials.values()} & {"running", "waiting"}
        return self.trials

    def list_rates(self):
        return [trial.config[RATE] for trial in self.complete().values()]


@pytest.mark.parametrize("total", [8, 17])
@pytest.mark.parametrize("method", OPEN_METHODS)
@pytest.mark.parametrize("kind", KINDS)
def test_a_new_total_and_an_added_trial_give_the_trials_of_a_search_planned_so(kind, method, total):
    search = Search(kind, method).advance(5)
    assert search.order("trials", total).is_accepted
    position = len(search.trials)
    assert search.order("add", {RATE: 0.3}).is_accepted
    expected = Search(kind, method, trials=total).list_rates()
    expected.insert(position, 0.3)
    assert search.list_rates() == expected


@pytest.mark.parametrize("kind", KINDS)
def test_a_total_beyond_the_grid_ends_with_the_grid(kind):
    search = Search(kind, "grid").advance(5)
    assert "20 trials" in search.order("trials", 500).text
    assert len(set(search.list_rates())) == len(search.trials) == 20


@pytest.mark.parametrize(("first_s", "then_s"), [(None, 20.0), (10.0, 40.0)])
@pytest.mark.parametrize("kind", KINDS)
def test_a_new_time_budget_acts_as_if_the_spec_had_it(kind, first_s, then_s):
    search = Search(kind, trials=100, budget_s=first_s).advance(8)
    assert search.order("budget_s", then_s).is_accepted
    assert search.complete() == Search(kind, trials=100, budget_s=then_s).complete()


@pytest.mark.parametrize(
    ("method", "order", "cause"),
    [
        ("random", ("trials", 2), "already started"),
        ("random", ("budget_s", 0.5), "already spent"),
        ("random", ("stop_trial", 99), "no trial 99"),
        ("random", ("stop_trial", 0), "ended as done"),
        ("random", ("add", {RATE: 2.0}), "from 0.01 to 1"),
        ("random", ("add", {"optimizer.rl": 0.5}), f"did you mean {RATE!r}"),
        *((method, order, method) for method in FIXED_METHODS for order in (("trials", 50), ("add", {RATE: 0.5}))),
    ],
)
@pytest.mark.parametrize("kind", KINDS)
def test_a_refused_order_names_its_cause_and_changes_nothing(kind, method, order, cause):
    search = Search(kind, method).advance(45 if method == "random" else 10)
    answer = search.order(*order)
    assert not answer.is_accepted
    assert cause in answer.text
    assert search.complete() == Search(kind, method).complete()


@pytest.mark.parametrize("kind", KINDS)
def test_a_search_cannot_finish_before_it_has_a_result(kind):
    search = Search(kind).advance(1)
    assert "no trial has a result" in search.order("finish", True).text
    assert len(search.complete()) == 12


@pytest.mark.parametrize("confirms", [True, False])
@pytest.mark.parametrize("kind", KINDS)
def test_a_finished_search_delivers_its_best_trial(kind, confirms):
    search = Search(kind, trials=1000, confirm={"top": 1}).advance(100)
    started = len(search.trials)
    assert search.order("finish", confirms).is_accepted
    trials = search.complete()
    best = max(range(started), key=lambda number: trials[number].score)
    strategy = search.core.strategy
    if kind == "task":
        assert (len(trials), strategy.chosen.trial, strategy.chosen.confirmed) == (started, best, confirms)
    else:
        assert (len(trials), strategy.list_best(1)) == (started + 2 * confirms, [best])


def test_the_mean_over_other_seeds_chooses_among_a_functions_finalists():
    search = Search("function", confirm={"top": 3, "seeds": 2})
    rates = search.list_rates()
    finalists = sorted(rates[:12], key=lambda rate: abs(rate - 0.3))[:3]
    assert finalists[0] != max(finalists)
    assert [(rates[n], search.trials[n].seed) for n in range(12, 18)] == [(r, s) for r in finalists for s in (1, 2)]
    assert search.core.strategy.list_best(1) == [rates.index(max(finalists))]
    assert search.core.strategy.final_metrics["chosen_loss"] == pytest.approx(compute_loss(max(finalists), EPOCHS, 1.5))


@pytest.mark.parametrize(("behavior", "retraining"), [(5, (0, 0)), (6, (3, 2))])
def test_the_confirmation_that_a_release_stored_for_a_function_stays_off(behavior, retraining):
    section = {"objective": "a:b", "workers": 1, "space": {"x": {"int": [1, 9]}}, "confirm": {"top": 3, "seeds": 2}}
    assert parse_stored({"behavior": behavior, "search": section}).search.retraining == retraining


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 20), marks=pytest.mark.soak)], ids=["few", "many"])
@pytest.mark.parametrize("method", OPEN_METHODS + FIXED_METHODS)
@pytest.mark.parametrize("kind", KINDS)
def test_random_orders_and_crashes_lose_no_finished_trial(kind, method, seeds):
    for seed in seeds:
        random = Random(seed)
        sharing = {"trial_resources": {"cpu": 0.5}} if kind == "function" and seed % 2 else {}
        search = Search(kind, method, CRASHES, seed, confirm={"top": 2}, **sharing).advance(12)
        done = {}
        stopped = {}
        while not search.advance(random.randrange(8)).core.finished:
            done |= {number: trial.score for number, trial in search.trials.items() if trial.status == "done"}
            number = random.randrange(len(search.trials))
            epochs = max((epoch for epoch, _ in search.trials[number].points), default=0)
            values = {"stop_trial": number, "trials": random.randrange(1, 20), "add": {RATE: random.random()}}
            values |= {"budget_s": random.uniform(1, 99), "finish": random.random() < 0.5}
            (order,) = random.choices(list(values), [20, 3, 2, 1, 1])
            if search.order(order, values[order]).is_accepted and order == "stop_trial":
                stopped[number] = epochs
        trials = search.complete()
        assert {number: trials[number].score for number in done} == done
        if method != "pbt":  # its members inherit epochs
            assert all(trials[number].epochs <= epochs + 1.001 for number, epochs in stopped.items())
