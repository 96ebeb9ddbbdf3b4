"""Client sampling and weighting reach the closed-form optimum of the stated objective.

Client i's loss is (w - targetᵢ)², so the optimum is the weighted mean of the targets. The strategy is the real one.
"""

from collections import Counter
from random import Random
from statistics import fmean

import pytest

from ripieno.orchestrator.engine.core.messages import RETRY, Result, WorkerAvailability, WorkResult
from ripieno.orchestrator.federate.strategy.client_sampling import ClientPopulation, ClientSampling, sample_clients
from ripieno.orchestrator.federate.strategy.client_weighting import ClientWeighting
from ripieno.orchestrator.federate.verb_definition import FEDERATE
from ripieno.orchestrator.spec import Spec

GIANT, GRADED = [910] + [10] * 9, [400, 200, 100, 100, 50, 50, 40, 30, 20, 10]
TARGETS = [1.0, 0.5] + [0.0] * 8
ROUNDS = 1500


def simulate(sizes, quorum=None, rate=0.1, **federate):
    """Return the strategy and the weight after each round. The `quorum` smallest clients answer first."""
    section = {"workers": 1, "clients": len(sizes), "aggregation": "fedavg", "rounds": ROUNDS, **federate}
    section |= {"quorum": {"static": {"k": quorum}}} if quorum else {}
    strategy, history = FEDERATE.strategy(Spec.model_validate({"federate": section})), [0.0]

    def execute(work):
        metrics = {"validation_samples": 0, "test_samples": 0, "counted": 1}
        if work.kind == "partition":
            metrics = {f"samples.{client}": float(size) for client, size in enumerate(sizes)}
        elif work.kind == "local_update":
            metrics = dict.fromkeys(("samples", "weight", "loss"), float(sizes[int(work.params["client"])]))
        elif work.kind == "combine":
            updates = work.params["updates"]
            mean = fmean([TARGETS[int(u["client"])] for u in updates], [u["weight"] for u in updates])
            history.append(history[-1] + work.params.get("scale", 1) * rate * (mean - history[-1]))
        outputs = {name: f"{work.id}.{name}" for name in ("weights", "partition", "update")}
        return WorkResult(work, Result(work.id, 0, "", outputs, metrics, 0, 0), 0)

    while not strategy.finished:
        works = list(strategy.ask(WorkerAvailability({}, ())))
        if quorum and works[0].kind == "local_update":
            works.sort(key=lambda work: sizes[int(work.params["client"])])
            works = works[: max([quorum, *(n for n, work in enumerate(works, 1) if RETRY in work.params)])]
        strategy.tell([*map(execute, works)])
    return strategy, history


CONDITIONS = {
    "one": {"clients_per_round": 1},
    "three": {"clients_per_round": 3},
    "all": {},
    "dropouts": {"clients_per_round": 4, "draw": {"dropout": 0.5}},
    "quorum": {"clients_per_round": 5, "quorum": 2},
    "quorum and dropouts": {"quorum": 3, "draw": {"dropout": 0.3}},
    "speeds": {"clients_per_round": 2, "over_sample": 2, "draw": {"speeds": [1, 2]}},
}


@pytest.mark.parametrize("condition", CONDITIONS)
@pytest.mark.parametrize("weighting", ["samples", "equal"])
@pytest.mark.parametrize("by", ["chance", "samples"])
@pytest.mark.parametrize("sizes", [GIANT, pytest.param(GRADED, marks=pytest.mark.slow)], ids=["giant", "graded"])
@pytest.mark.slow
def test_the_model_converges_to_the_optimum(sizes, by, weighting, condition):
    options = CONDITIONS[condition]
    _, history = simulate(sizes, **{**options, "draw": {"by": by, **options.get("draw", {})}}, weighting=weighting)
    optimum = fmean(TARGETS, sizes if weighting == "samples" else None)
    assert fmean(history[ROUNDS // 5 :]) == pytest.approx(optimum, abs=0.04)


def test_cohort_weighting_is_the_papers_mean():
    _, history = simulate(GIANT, clients_per_round=1, weighting="cohort")
    assert fmean(history) == pytest.approx(fmean(TARGETS), abs=0.04)


def test_equal_clients_get_plain_averaging_despite_dropouts():
    options = {"clients_per_round": 4, "draw": {"dropout": 0.5}, "rounds": 50}
    assert simulate([7] * 10, **options)[1] == simulate([7] * 10, **options, weighting="cohort")[1]


def test_clients_that_converge_in_every_round_do_not_make_the_model_diverge():
    assert max(map(abs, simulate(GIANT, rate=1.0, clients_per_round=1)[1])) <= 2


def test_training_keeps_its_pace_after_the_largest_client_has_left():
    _, history = simulate(GIANT, clients_per_round=5, rounds=70, draw={"trace": {"0": [[1, 30]]}})
    assert history[-1] == pytest.approx(fmean(TARGETS[1:]), abs=0.04)


def test_a_client_that_never_makes_the_quorum_is_named():
    strategy, _ = simulate(GIANT, quorum=9, wait_for_retries=False, rounds=10)
    assert strategy.state.versions.weighting.list_underweighted() == ["0"]


def test_a_factor_is_the_inverse_of_the_inclusion_probability():
    total, random = Counter(), Random(0)
    for _ in range(10_000):
        drawn = sample_clients(ClientSampling(by_samples=True), ClientPopulation(10, (), GRADED), 4, 1, random)
        assert len(drawn) == 4
        total.update(drawn)
    assert [total[str(client)] for client in range(10)] == pytest.approx([10_000] * 10, rel=0.12)


def test_one_false_weight_does_not_slow_later_rounds():
    weighting = ClientWeighting()
    weighting.scale_step(["a", "b"], [1e9, 100.0], lambda client: True)
    assert weighting.scale_step(["a", "b"], [100.0, 100.0], lambda client: True) == 1


def test_clients_that_take_turns_count_by_their_sizes():
    trace = {str(client): [[n, n] for n in range(1 + client, 301, 2)] for client in (0, 1)}
    _, history = simulate([900, 100], rounds=300, draw={"trace": trace})
    assert fmean(history[100:]) == pytest.approx(0.95, abs=0.01)
