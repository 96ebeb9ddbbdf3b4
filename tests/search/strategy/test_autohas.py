"""The AutoHAS strategy: candidates, policy updates, stopping and retraining."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import exp
from typing import Any

import pytest

from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.core.messages import Cause, Failure, Row, Work, WorkResult
from ripieno.orchestrator.engine.spaces.architecture_parameters import list_covering_architectures, searches_training
from ripieno.orchestrator.engine.spaces.search_space import Choice, Float, Option, Parameter, Space
from ripieno.orchestrator.engine.spaces.space_discretization import Category, discretize
from ripieno.orchestrator.engine.spaces.trial_settings import TrialSettings
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, ShiftedExponential
from ripieno.orchestrator.engine.worker_pools.simulated_pool import VirtualPool
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.search.autohas.strategy.autohas import Autohas, Weights
from ripieno.orchestrator.search.autohas.strategy.autohas_policy_metrics import find_most_likely
from ripieno.orchestrator.search.autohas.strategy.conservative_lr_candidate import add_conservative_candidate
from ripieno.orchestrator.search.autohas.strategy.model_cost_limits import ModelCosts
from ripieno.orchestrator.search.methods.autohas_policy import PolicySettings
from tests.support.invariant_checking_core import CheckedCore
from tests.support.toy_problems.autohas import KINDS, strategy
from tests.support.toy_problems.toy_problem import Answer, execute

Kind = Callable[[Mapping[str, Any], Any, int, int], Answer]


@dataclass(frozen=True, slots=True)
class History:
    """A run on the virtual pool: its requested work, results and rows."""

    asked: Sequence[Work]
    told: Sequence[WorkResult]
    rows: Sequence[Row]
    values: MemoryValues

    def of(self, kind: str) -> list[Work]:
        return [work for work in self.asked if work.kind == kind]

    def updates(self) -> list[list[Work]]:
        rounds: dict[int, list[Work]] = {}
        for work in self.of("candidate"):
            rounds.setdefault(work.round, []).append(work)
        return list(rounds.values())

    def last(self, metric: str) -> float:
        return next(row.metrics[metric] for row in reversed(self.rows) if metric in row.metrics)


def play(
    autohas: Autohas, quorum: str = "full", kinds: Mapping[str, Kind] | None = None, workers: int = 4, **options: Any
) -> History:
    values = MemoryValues()
    do = execute({**KINDS, **(kinds or {})}, values, seed=7)
    latency = Latency(ShiftedExponential(0.7), by_kind={kind: Constant(0.01) for kind in ("init", "share")})
    pool = VirtualPool(workers, do, seed=7, latency=latency)
    core = CheckedCore(autohas, make_quorum(quorum, **options), seed=7)
    asked: list[Work] = []
    told: list[WorkResult] = []
    rows: list[Row] = []
    while not core.finished:
        actions = core.handle(pool.wait(core.deadline_s))
        asked.extend(assignment.work for assignment in actions.submit)
        told.extend(actions.completed)
        rows.extend(actions.rows)
        pool.submit(actions.submit)
    return History(asked, told, rows, values)


def fresh(**changes: Any) -> Autohas:
    made = strategy("fresh", late=True)
    return Autohas(replace(made.settings, **changes))


def test_candidates_of_an_update_differ_in_nothing_but_their_configuration() -> None:
    played = play(strategy("fresh", late=True))
    assert len(played.updates()) == 12
    draws = set()
    for works in played.updates():
        assert len(works) == 4
        seeds = {tuple(work.params[key] for key in ("draw", "epoch", "block", "start", "count")) for work in works}
        assert len(seeds) == 1
        draws |= seeds
    assert len(draws) == 12
    configurations = {str(work.params["optimizer"]) + str(work.params["model"]) for work in played.of("candidate")}
    assert len(configurations) > 4


@pytest.mark.parametrize("weights", ["fresh", "young", "kept"])
def test_equal_seeds_give_equal_work_and_different_seeds_do_not(weights: Weights) -> None:
    first, again = play(strategy(weights, late=True)), play(strategy(weights, late=True))
    assert first.asked == again.asked
    assert first.rows == again.rows
    other = Autohas(replace(strategy(weights, late=True).settings, seed=4))
    assert [work.params for work in play(other).asked] != [work.params for work in first.asked]


def test_a_full_quorum_learns_the_same_with_any_number_of_workers() -> None:
    policies = []
    for workers in (1, 3, 8):
        autohas = strategy("young", late=True)
        play(autohas, workers=workers)
        policies.append(autohas.policy.state)
    assert policies[0] == policies[1] == policies[2]


def test_fresh_candidates_share_nothing() -> None:
    played = play(strategy("fresh", late=True))
    assert not played.of("share")
    assert all(not work.inputs for work in played.of("candidate"))


def test_young_weights_are_reinitialized_and_trained_between_updates() -> None:
    played = play(strategy("young", late=True))
    made = [work for work in played.of("share") if not work.inputs]
    assert [work.round for work in made] == [1, 4, 7, 10]
    assert all(work.params["models"] == [] and work.params["first_models"] for work in made)
    training = [work for work in played.of("share") if work.inputs]
    assert [work.round for work in training] == [1, 2, 4, 5, 7, 8, 10, 11]  # not if the next would discard it
    for work in training:
        tried = [candidate.params["model"] for candidate in played.of("candidate") if candidate.round == work.round]
        assert work.params["models"] == tried
        assert work.params["optimizer"] == {"name": "sgd", "lr": 0.1}
    assert len({work.inputs["shared"] for work in played.of("candidate")}) == 12


def test_warmed_up_young_weights_last_until_the_first_reset() -> None:
    played = play(Autohas(replace(strategy("young", late=True).settings, warm_up=2)))
    assert [work.round for work in played.of("share") if not work.inputs] == [1, 6, 9, 12]
    (warmed_up,) = (told.result.outputs for told in played.told if told.work.round == 2)
    assert played.of("candidate")[0].inputs == warmed_up


def test_kept_weights_are_initialized_once_and_warmed_up_before_the_first_update() -> None:
    played = play(strategy("kept", late=True))
    shares = played.of("share")
    assert [work.round for work in shares if not work.inputs] == [1]
    assert min(work.round for work in played.of("candidate")) == 4
    assert [work.round for work in shares] == list(range(1, 15))  # except the last, which would be unused
    assert shares[0].params["first_models"] == [{"depth": depth} for depth in (1, 2, 3)]


def test_diverged_candidates_score_zero_and_failed_ones_are_ignored() -> None:
    def candidate(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
        if params["model"]["depth"] == 1:
            raise WorkFailed(Failure(Cause.NON_FINITE, "not of this world"))
        if params["model"]["depth"] == 2:
            return {}, {"diverged": 1.0, "steps": 1.0}
        return {}, {"diverged": 0.0, "steps": 5.0, "validation_loss": 0.0}

    space = Space((Parameter("model.depth", Choice.of(1, 2, 3)),))
    played = play(fresh(decisions=discretize(space, 1), updates=6, candidates=8), kinds={"candidate": candidate})
    for row, works in zip(played.rows, played.updates(), strict=False):
        depths = [work.params["model"]["depth"] for work in works]  # type: ignore[index,call-overload]
        assert row.metrics["waited_for"] == 8 - depths.count(1)
        assert row.metrics["diverged"] == pytest.approx(depths.count(2) / (8 - depths.count(1)))
        assert row.metrics["reward"] == pytest.approx(depths.count(3) / (8 - depths.count(1)))


def test_an_update_without_results_is_retried_and_finally_fails_the_run() -> None:
    failing = {3: 2}  # the round, and how often

    def candidate(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
        nonlocal failing
        if params["epoch"] + 1 in failing:
            raise WorkFailed(Failure(Cause.BAD_REPLY, "out of luck"))
        return {}, {"diverged": 0.0, "steps": 5.0, "validation_loss": 1.0}

    with pytest.raises(RunFailed, match=r"update 3 .*3 times.*bad reply: out of luck"):
        play(strategy("fresh", late=True), kinds={"candidate": candidate})


def test_late_results_count_in_the_next_update_or_never() -> None:
    used = play(strategy("fresh", late=True), "static", k=2)
    late = [row.metrics["late"] for row in used.rows if "late" in row.metrics]
    assert late[0] == 0
    assert max(late) > 0
    dropped = play(strategy("fresh", late=False), "static", k=2)
    assert all(row.metrics["late"] == 0 for row in dropped.rows if "late" in row.metrics)
    assert all(row.metrics["waited_for"] == 2 for row in dropped.rows if "late" in row.metrics)


def test_the_cost_is_counted_in_steps_with_an_evaluation_as_a_third_of_one() -> None:
    played = play(fresh(updates=2, validation=30))
    diverged = sum(told.result.metrics["diverged"] for told in played.told if told.work.kind == "candidate")
    assert played.last("cost_steps") == pytest.approx(8 * 5 + 8 * 30 / (3 * 10) - 4 * diverged)


def test_a_validation_window_stays_within_the_data() -> None:
    starts = {work.params["start"] for work in play(fresh(validation=256)).of("candidate")}
    assert len(starts) > 6
    assert all(0 <= int(str(start)) <= 1500 - 256 for start in starts)
    assert {work.params["start"] for work in play(fresh(validation=9999)).of("candidate")} == {0}


def test_the_search_stops_when_one_configuration_is_likely_enough() -> None:
    played = play(fresh(confident=0.3, updates=500))
    assert len(played.updates()) < 500
    confidences = [row.metrics["confidence"] for row in played.rows if "confidence" in row.metrics]
    assert confidences[-1] > 0.3
    assert all(confidence <= 0.3 for confidence in confidences[:-1])


def test_top_candidates_are_retrained_on_equal_seeds_and_the_best_is_tested() -> None:
    autohas = strategy("fresh", late=True)
    played = play(autohas)
    firsts = [work for work in played.of("trial") if not work.inputs]
    assert [work.params["number"] for work in firsts] == [0, 1, 0, 1]
    finals: dict[str, list[float]] = {}
    for told in played.told:
        if told.work.kind == "trial" and told.work.params["end"] == 1.0:
            key = f"{told.work.params['optimizer']} {told.work.params['model']}"
            finals.setdefault(key, []).append(told.result.metrics["validation_loss"])
    assert [len(losses) for losses in finals.values()] == [2, 2]
    best = min(finals.values(), key=sum)
    assert played.last("chosen_loss") == pytest.approx(sum(best) / 2)
    assert autohas.model is not None
    assert sum(int(str(work.params["count"])) for work in played.of("evaluate")) == 1500 + 2100
    assert {work.inputs["weights"] for work in played.of("evaluate")} == {autohas.model.weights}
    assert [trial.status for trial in autohas.table.trials.values()] == ["done"] * 4
    assert len(autohas.table.best(9)) == 2  # keep


def test_the_search_finds_the_best_configuration() -> None:
    autohas = fresh(updates=200, candidates=8)
    play(autohas)
    assert autohas.model is not None
    assert autohas.model.arguments == {"depth": 1}


def test_an_unknown_metric_fails_the_run_and_lists_the_known_ones() -> None:
    def candidate(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
        return {}, {"diverged": 0.0, "steps": 5.0, "validation_accuracy": 0.5}

    with pytest.raises(RunFailed, match=r"search.metric.*'loss'.*accuracy"):
        play(strategy("fresh", late=True), kinds={"candidate": candidate})


def test_a_small_loss_is_a_large_reward() -> None:
    losses = iter([0.0, 1.0, 2.0, 1e9] * 100)

    def candidate(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
        return {}, {"diverged": 0.0, "steps": 5.0, "validation_loss": next(losses)}

    played = play(fresh(updates=1), kinds={"candidate": candidate})
    assert played.rows[0].metrics["reward"] == pytest.approx((1 + exp(-1) + exp(-2)) / 4)


@pytest.mark.parametrize("baseline", ["leave_one_out", "average"])
def test_divergence_ranks_below_any_score_even_if_all_are_negative(baseline: Any) -> None:
    """Examples are R², log-likelihoods and scikit-learn's negated errors."""

    def candidate(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
        if params["model"]["depth"] == 2:
            return {}, {"diverged": 1.0, "steps": 1.0}
        return {}, {"diverged": 0.0, "steps": 5.0, "validation_loss": -3.0 - params["model"]["depth"]}

    final = fresh().settings.final
    autohas = fresh(
        decisions=discretize(Space((Parameter("model.depth", Choice.of(1, 2, 3)),)), 1),
        updates=40,
        policy=PolicySettings(baseline=baseline),
        final=replace(final, plan=replace(final.plan, mode="max")),
    )
    play(autohas, kinds={"candidate": candidate})
    assert find_most_likely(autohas.policy, 1)[0].cell == (0,)


def test_rewards_need_validation_samples() -> None:
    def init(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
        outputs, metrics = KINDS["init"](inputs, params, seed, work_id)
        return outputs, {**metrics, "validation_samples": 0.0}

    with pytest.raises(RunFailed, match=r"validation samples.*Task.data"):
        play(strategy("fresh", late=True), kinds={"init": init})


def test_metrics_cover_each_decision_that_has_a_choice() -> None:
    played = play(strategy("fresh", late=True))
    first, last = played.rows[0].metrics, played.rows[11].metrics
    assert {"entropy/optimizer.lr", "most/optimizer.lr", "mean_log10/optimizer.lr", "most/model.depth"} <= first.keys()
    assert last["entropy/optimizer.lr"] < first["entropy/optimizer.lr"]
    assert -2 <= last["mean_log10/optimizer.lr"] <= 1


# -- architectures --------------------------------------------------------------------------------------------------

TRAINING = TrialSettings({"name": "sgd", "lr": 0.1}, batch_size=10, model={"activation": "relu"})
RATE = Parameter("optimizer.lr", Float(0.01, 1.0, log=True))


def test_a_few_architectures_cover_all_options_with_the_largest_last() -> None:
    deep = Option("deep", (Parameter("model.depth", Choice.of(2, 3)), RATE))
    width = Parameter("model.widths", Choice.of([16, 8], [4], [8]))
    space = Space((Parameter("model.kind", Choice((Option("flat"), deep))), width))
    assert list_covering_architectures(discretize(space, 5), TRAINING) == [
        {"activation": "relu", "kind": "flat", "widths": [16, 8]},
        {"activation": "relu", "kind": "deep", "depth": 2, "widths": [16, 8]},
        {"activation": "relu", "kind": "deep", "depth": 3, "widths": [4]},
        {"activation": "relu", "kind": "deep", "depth": 3, "widths": [8]},
        {"activation": "relu", "kind": "deep", "depth": 3, "widths": [16, 8]},
    ]


def test_a_few_of_a_million_architectures_suffice_to_initialize_shared_weights() -> None:
    space = Space(tuple(Parameter(f"model.layer{number}", Choice.of(*"abcd")) for number in range(10)))
    assert space.size > 1_000_000
    assert len(list_covering_architectures(discretize(space, 5), TRAINING)) == 1 + 10 * 3


def test_an_architecture_may_depend_on_a_non_architecture_decision() -> None:
    decay = Option("adamw", (Parameter("model.norm", Choice.of(True, False)),))
    space = Space((Parameter("optimizer.name", Choice((Option("sgd"), decay))), RATE))
    found = list_covering_architectures(discretize(space, 3), TRAINING)
    assert found == [{"activation": "relu"}, *({"activation": "relu", "norm": norm} for norm in (False, True))]


def test_searches_training_is_true_only_if_a_non_model_parameter_varies() -> None:
    width = Parameter("model.width", Choice.of(4, 8))
    assert searches_training(discretize(Space((width, RATE)), 3))
    assert not searches_training(discretize(Space((width, Parameter("batch_size", Choice.of(64)))), 3))


@pytest.mark.parametrize("name", ["parameters", "flops", "latency_s"])
def test_the_reward_peaks_at_the_target_cost_and_penalizes_zero_and_double_equally(name: str) -> None:
    """r = Q - weight·|T/T0 - 1|, the absolute reward of TuNAS."""
    costs = iter([100.0, 200.0, 0.0, 150.0] * 100)

    def candidate(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
        assert params["costs"] == [name]
        return {}, {"diverged": 0.0, "steps": 5.0, "validation_loss": 0.0, name: next(costs)}

    played = play(fresh(updates=1, costs=ModelCosts({name: 100}, 0.2)), kinds={"candidate": candidate})
    assert played.rows[0].metrics["reward"] == pytest.approx(1 - (0 + 0.2 + 0.2 + 0.1) / 4)


def test_candidates_start_from_their_groups_shared_weights() -> None:
    played = play(Autohas(replace(strategy("kept", late=True).settings, group_by=("model.depth",))))
    params: Any = [work.params for work in played.asked]
    tried = [(one["model"], one["group"]) for one in params if "group" in one]
    trained = [pair for one in params if "groups" in one for pair in zip(one["models"], one["groups"], strict=True)]
    assert len(tried) == len(played.of("candidate"))
    assert len(trained) > len(tried) > 0
    assert all(group == f"[{model['depth']}]" for model, group in (*tried, *trained))


@pytest.mark.parametrize(
    ("favourites", "confirmed"),
    [
        ([(0, 0, 1), (0, 1, 1), (0, 2, 1)], [(0, 0, 1), (0, 1, 1), (2, 0, 0)]),
        ([(2, 1, 0), (0, 1, 0)], [(2, 1, 0), (1, 1, 0)]),
        ([(0, 0, 1), (2, 2, 0)], [(0, 0, 1), (2, 2, 0)]),
        ([(1, 0, 0), (1, 1, 1)], [(1, 0, 0), (1, 1, 1)]),
        ([(0, 0, 1)], [(0, 0, 1)]),
    ],
    ids=["all alike", "a larger one", "a smaller one", "none is smaller", "only one"],
)
def test_one_finalist_has_a_lower_learning_rate_than_the_favorite(favourites: Any, confirmed: Any) -> None:
    decisions = [
        Category("optimizer.lr", (1.0, 0.01, 0.1)),
        Category("model.depth", (1, 2, 3)),
        Category("optimizer.momentum", (0.5, 0.99)),
    ]
    assert add_conservative_candidate(decisions, favourites) == confirmed
