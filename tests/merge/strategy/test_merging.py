"""A merge's choice depends only on validation data, not on arrival order or the number of workers."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import permutations
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import ripieno.trainers.operations
from ripieno.orchestrator.engine.core.messages import (
    Cause,
    Counts,
    Failure,
    Result,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.engine.journal.snapshots import from_json, to_json
from ripieno.orchestrator.engine.spaces.merge_search_space import build_option_space
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.merge.strategy.best_merge_selection import MergeStrategy
from ripieno.orchestrator.merge.strategy.candidate_model import DATA_DEPENDENT_METHODS
from ripieno.orchestrator.merge.strategy.merge_hyperparameter_search import OptionSearch
from ripieno.orchestrator.merge.strategy.merge_settings import MergeSettings, MethodChoice
from ripieno.trainers.merging import RECIPES
from tests.support.toy_problems.merge import KINDS, strategy
from tests.support.toy_problems.toy_problem import Kinds

ALL = ("uniform", "greedy_soup", "task_arithmetic", "ensemble", "atlas", "searched")


def test_data_dependent_recipes_are_operations_of_the_same_name() -> None:
    assert (
        {name for name, recipe in RECIPES.items() if recipe.learns}
        == DATA_DEPENDENT_METHODS
        <= set(ripieno.trainers.operations.KINDS)
    )


class MergeDriver:
    """Executes a strategy's work on the toy problem in a seeded order, `workers` items at a time."""

    def __init__(self, merging: MergeStrategy, seed: int = 0, workers: int = 3, kinds: Kinds = KINDS) -> None:
        self.merging, self.draw, self.workers, self.kinds = merging, random.Random(seed), workers, kinds
        self.values: dict[str, Any] = {}
        self.works: list[Work] = []
        self.rows: list[Row] = []
        self.fail: Callable[[Work], bool] = lambda work: False

    def to_end(self) -> MergeDriver:
        waiting: list[Work] = []
        while not self.merging.finished:
            request = self.merging.ask(
                WorkerAvailability(dict.fromkeys(map(str, range(self.workers - len(waiting))), 1), [])
            )
            assert [work.id for work in request] == list(range(len(self.works), len(self.works) + len(request)))
            self.works.extend(request)
            waiting.extend(request)
            assert waiting, "the strategy is stuck: unfinished, with no work requested"
            work = waiting.pop(self.draw.randrange(min(self.workers, len(waiting))))
            missing = {ref for ref in work.inputs.values() if not ref.startswith("given")} - self.values.keys()
            assert not missing
            self.rows.extend(self.merging.tell([self.answer(work)]))
            held = set(self.merging.list_live_refs()) | {ref for other in waiting for ref in other.inputs.values()}
            self.values = {ref: value for ref, value in self.values.items() if ref in held}
        return self

    def answer(self, work: Work) -> WorkResult:
        if self.fail(work):
            failure = Failure(Cause.LOST_WORKER, "gone")
            return WorkResult(work, Result(work.id, 1, "w", {}, {}, 0.0, 0.0, failure), 0.0)
        inputs = {name: self.values[ref] for name, ref in work.inputs.items() if ref in self.values}
        outputs, metrics = self.kinds[work.kind](inputs, dict(work.params), 7, work.id)
        refs = {name: f"{work.id}.{name}" for name in outputs}
        self.values.update({refs[name]: value for name, value in outputs.items()})
        return WorkResult(work, Result(work.id, 1, "w", refs, metrics, 0.0, 0.0), 0.0)  # type: ignore[arg-type]


def get_report(merging: MergeStrategy) -> Any:
    """Return everything that is reported at the end."""
    return [
        (entry.label, entry.members, entry.metrics, entry.note)
        for entry in (*merging.sources, *merging.candidates, merging.chosen, merging.best_source)
        if entry is not None
    ]


@given(seed=st.integers(0, 2**32), workers=st.integers(1, 9))
def test_the_outcome_depends_on_neither_the_order_of_answers_nor_the_workers(seed: int, workers: int) -> None:
    first = MergeDriver(strategy(*ALL)).to_end()
    other = MergeDriver(strategy(*ALL), seed, workers).to_end()
    assert get_report(other.merging) == get_report(first.merging)
    assert other.rows[-1].metrics == first.rows[-1].metrics


@pytest.mark.parametrize("recipe", ALL)
def test_each_recipe_alone_yields_a_model(recipe: str) -> None:
    play = MergeDriver(strategy(recipe)).to_end()
    model = play.merging.model
    assert model is not None
    assert model.weights in play.values
    assert ("ensemble.members" in model.arguments) == (recipe == "ensemble")


def test_the_best_candidate_is_chosen_and_ties_go_to_the_first() -> None:
    merging = MergeDriver(strategy(*ALL)).to_end().merging
    evaluated = [entry for entry in merging.candidates if entry.is_evaluated]
    losses = [entry.metrics["validation"]["loss"] for entry in evaluated]
    assert merging.chosen is evaluated[losses.index(min(losses))]
    assert merging.best_source is not None
    assert merging.best_source.metrics["validation"]["loss"] == min(
        source.metrics["validation"]["loss"] for source in merging.sources
    )


@pytest.mark.parametrize(
    "recipes", [*permutations(("greedy_soup", "ensemble", "uniform")), ("ensemble", "greedy_soup")]
)
def test_the_first_candidate_wins_a_tie(recipes: tuple[str, ...]) -> None:
    def evaluate(inputs: Any, params: Any, seed: int, work_id: int) -> Any:
        return {}, {"loss": 0.5, "samples": float(params["count"])}

    merging = MergeDriver(strategy(*recipes), kinds={**KINDS, "evaluate": evaluate}).to_end().merging
    assert merging.chosen is not None
    assert merging.chosen.recipe == recipes[0]


@pytest.mark.parametrize(("cross_fitted", "recipe"), [(9.0, "uniform"), (-1.0, "ensemble")])
def test_a_candidate_fitted_to_validation_data_is_scored_by_cross_validation(cross_fitted: float, recipe: str) -> None:
    def ensemble(inputs: Any, params: Any, seed: int, work_id: int) -> Any:
        outputs, metrics = KINDS["ensemble"](inputs, params, seed, work_id)
        assert params["cross_fit"]
        return outputs, {**metrics, "cross_fitted.loss": cross_fitted}

    merging = MergeDriver(strategy("ensemble", "uniform"), kinds={**KINDS, "ensemble": ensemble}).to_end().merging
    assert merging.chosen is not None
    assert merging.chosen.recipe == recipe
    assert merging.final_metrics is not None
    assert (
        merging.final_metrics["validation_loss"] == merging.chosen.metrics["validation"]["loss"]
    )  # of its own weights
    assert merging.chosen.value("loss") == (
        cross_fitted if recipe == "ensemble" else merging.final_metrics["validation_loss"]
    )


@pytest.mark.parametrize("most", [0.0, 0.2, 0.5, 0.9])
def test_the_best_candidate_within_the_negative_flip_limit_is_chosen(most: float) -> None:
    def evaluate(inputs: Any, params: Any, seed: int, work_id: int) -> Any:
        """Negative flips grow with the distance from the base."""
        assert params["before"] == {}
        distance = float((inputs["weights"]["w"] - inputs["before"]["w"]).norm())
        outputs, metrics = KINDS["evaluate"](inputs, params, seed, work_id)
        return outputs, {**metrics, "negative_flips": distance / (1 + distance)}

    settings = replace(strategy(*ALL).settings, negative_flips=most)
    merging = MergeDriver(MergeStrategy(settings), kinds={**KINDS, "evaluate": evaluate}).to_end().merging
    values = [entry.metrics["validation"] for entry in merging.candidates if entry.is_evaluated]
    assert merging.chosen is not None
    assert merging.chosen.metrics["validation"]["loss"] == min(
        evaluated["loss"] for evaluated in values if evaluated["negative_flips"] <= most
    )


def test_a_greedy_soup_is_no_worse_than_its_best_source() -> None:
    merging = MergeDriver(strategy("greedy_soup")).to_end().merging
    assert merging.chosen is not None
    assert merging.best_source is not None
    for split in ("validation", "test"):
        assert merging.chosen.metrics[split]["loss"] <= merging.best_source.metrics[split]["loss"]


def test_only_the_chosen_model_and_its_baselines_are_tested() -> None:
    merging = MergeDriver(strategy(*ALL)).to_end().merging
    tested = [entry for entry in (*merging.sources, *merging.candidates) if "test" in entry.metrics]
    assert {id(entry) for entry in tested} == {*map(id, (merging.chosen, merging.best_source, merging.equal_weights))}


def test_a_parent_that_diverged_is_left_out() -> None:
    play = MergeDriver(strategy("uniform")).to_end()
    assert [entry.label for entry in play.merging.sources] == ["parent 0", "parent 1", "parent 3", "parent 4"]
    (merge,) = [work for work in play.works if work.kind == "merge"]
    assert merge.params["sources"] == 4
    with pytest.raises(RunFailed, match="parent 0 diverged"):
        MergeDriver(strategy("uniform", count=1), kinds={**KINDS, "trial": KINDS_OF_DIVERGENCE}).to_end()


def KINDS_OF_DIVERGENCE(inputs: Any, params: Any, seed: int, work_id: int) -> Any:  # noqa: N802
    return ({}, {"diverged": 1.0}) if params["number"] else KINDS["trial"](inputs, params, seed, work_id)


def test_parents_may_start_from_fresh_weights_with_no_common_training() -> None:
    play = MergeDriver(strategy("uniform", start_epochs=0.0)).to_end()
    trials = [work for work in play.works if work.kind == "trial"]
    assert [work.params["number"] for work in trials] == [1, 2, 3, 4, 5]
    assert {work.inputs["weights"] for work in trials} == {"0.weights"}


def test_speculation_uses_only_idle_workers_and_is_not_reported() -> None:
    alone, many = (
        MergeDriver(strategy("greedy_soup"), workers=1).to_end(),
        MergeDriver(strategy("greedy_soup"), workers=8).to_end(),
    )
    merges = [sum(work.kind == "merge" for work in play.works) for play in (alone, many)]
    assert merges[0] == 4  # four parents: one best, three to try, and all with equal weights
    assert merges[1] > merges[0]
    assert [entry.label for entry in many.merging.candidates] == [entry.label for entry in alone.merging.candidates]


def test_a_failing_evaluation_is_retried_and_finally_fails_the_run() -> None:
    play = MergeDriver(strategy("uniform"))
    failed: list[int] = []

    def twice(work: Work) -> bool:
        failed.extend([work.id] if work.kind == "evaluate" and len(failed) < 2 else [])
        return work.id in failed

    play.fail = twice
    play.to_end()
    assert len(failed) == 2
    play = MergeDriver(strategy("uniform"))
    play.fail = lambda work: work.kind == "evaluate"
    with pytest.raises(RunFailed, match=r"validation .*sample 0 .*3 times"):
        play.to_end()


def test_a_permanently_failing_merge_fails_the_run() -> None:
    play = MergeDriver(strategy("uniform"))
    play.fail = lambda work: work.kind == "merge"
    with pytest.raises(RunFailed, match=r"merge .*candidate\.0 .*lost worker: gone"):
        play.to_end()


def test_an_unknown_metric_fails_the_run_and_lists_the_known_ones() -> None:
    merging = strategy("uniform")
    merging.settings = MergeSettings([MethodChoice("uniform")], parents=merging.settings.parents, metric="accuracy")
    with pytest.raises(RunFailed, match=r"merge.metric.*'accuracy'.* loss"):
        MergeDriver(merging).to_end()


def test_without_validation_data_nothing_can_be_chosen() -> None:
    def blind(inputs: Any, params: Any, seed: int, work_id: int) -> Any:
        outputs, metrics = KINDS["init"](inputs, params, seed, work_id)
        return outputs, {**metrics, "validation_samples": 0.0}

    with pytest.raises(RunFailed, match=r"validation data.*Task.data"):
        MergeDriver(strategy("uniform"), kinds={**KINDS, "init": blind}).to_end()


def test_without_test_data_the_run_reports_validation_metrics() -> None:
    def untested(inputs: Any, params: Any, seed: int, work_id: int) -> Any:
        outputs, metrics = KINDS["init"](inputs, params, seed, work_id)
        return outputs, {**metrics, "test_samples": 0.0}

    play = MergeDriver(strategy("uniform"), kinds={**KINDS, "init": untested}).to_end()
    assert not any(name.startswith("test_") for name in play.rows[-1].metrics)


def test_given_sources_are_held_until_loaded_and_keep_their_own_arguments() -> None:
    arguments: list[Mapping[str, Any]] = [{"width": 1}, {"width": 2}]
    merging = MergeStrategy(
        MergeSettings(
            [MethodChoice("ensemble")],
            sources=[("one", arguments[0]), ("two", arguments[1])],
            with_base=True,
            metric="loss",
            mode="min",
        )
    )
    assert set(merging.list_live_refs()) == {"given.source.0", "given.source.1", "given.base"}
    play = MergeDriver(merging).to_end()
    assert {work.kind: work.counts for work in play.works}["evaluate"] is Counts.ASIDE
    taken_in = [(dict(work.inputs), work.params["model"]) for work in play.works if work.kind == "init"]
    assert ({"given": "given.source.1"}, {"width": 2}) in taken_in
    assert merging.model is not None
    assert merging.model.arguments == {"ensemble.members": arguments}


@given(seed=st.integers(0, 2**32))
def test_the_state_can_be_saved_and_restored_at_any_time(seed: int) -> None:
    play = MergeDriver(strategy(*ALL), seed)
    original_tell = play.merging.tell

    def reloaded(results: Sequence[WorkResult]) -> Sequence[Row]:
        rows = original_tell(results)
        state = play.merging.state
        play.merging.state = from_json(to_json(state), state)
        assert play.merging.state == state
        return rows

    play.merging.tell = reloaded  # type: ignore[method-assign]
    play.to_end()
    assert get_report(play.merging) == get_report(MergeDriver(strategy(*ALL)).to_end().merging)


@given(seed=st.integers(0, 2**32), workers=st.integers(1, 9))
def test_a_search_scores_all_candidates_on_a_subset_and_the_best_on_all_data(seed: int, workers: int) -> None:
    """With 5,000 validation samples, ten candidates are scored on 1,667 and three on all."""

    def init(inputs: Any, params: Any, seed: int, work_id: int) -> Any:
        outputs, metrics = KINDS["init"](inputs, params, seed, work_id)
        return outputs, {**metrics, "validation_samples": 5000.0}

    play = MergeDriver(strategy("searched"), seed, workers, {**KINDS, "init": init}).to_end()
    evaluations = [work.params for work in play.works if work.kind == "evaluate"]
    assert sorted(request["start"] for request in evaluations if "drawn" in request) == [0] * 10 + [1000] * 10
    whole = [request for request in evaluations if "drawn" not in request and request["split"] == "validation"]
    assert len(whole) == 5 * (len(play.merging.sources) + 3 + 1)  # and the merge with equal weights
    candidates = play.merging.candidates
    finalists = [entry for entry in candidates if entry.is_evaluated]
    worst, best = (pick(entry.rounds[0]["loss"] for entry in finalists) for pick in (max, min))
    behind = [entry for entry in candidates if not entry.is_evaluated]
    assert (len(finalists), len(behind)) == (3, 7)
    assert all(entry.rounds[0]["loss"] >= worst for entry in behind)
    assert play.merging.chosen is not None
    assert play.merging.chosen.value("loss") == pytest.approx(best)
    assert {"1,667 samples" in entry.note for entry in behind} == {True}
    assert play.rows[-1].step == len(play.merging.sources) + 10 + 6  # evaluated and trained


@pytest.mark.parametrize(
    ("trials", "samples", "rounds"),
    [(30, 5000, [556, 1667, 5000]), (30, 1400, [1400]), (30, 4000, [1334, 4000]), (10, 50_000, [16_667, 50_000])],
)
def test_halving_rungs_have_enough_samples_and_finalists(trials: int, samples: int, rounds: list[int]) -> None:
    space, _ = build_option_space({"alpha": {"float": [0.0, 1.0]}})
    assert OptionSearch(space, trials, 0).rounds(samples) == rounds
    assert OptionSearch(space, trials, 0, successive_halving=False).rounds(samples) == [samples]


@given(
    recipes=st.lists(st.sampled_from([*ALL, "best_source", "distill"]), min_size=1, max_size=3, unique=True),
    seed=st.integers(0, 2**32),
    workers=st.integers(1, 9),
)
def test_equal_weights_are_reported(recipes: list[str], seed: int, workers: int) -> None:
    uniform = MergeDriver(strategy("uniform")).to_end().rows[-1].metrics
    metrics = MergeDriver(strategy(*recipes), seed, workers).to_end().rows[-1].metrics
    for name in ("validation_loss", "test_loss"):
        assert metrics[f"equal_weights_{name}"] == pytest.approx(uniform[name])


@given(kind=st.sampled_from(["merge", "evaluate"]), seed=st.integers(0, 2**32), workers=st.integers(1, 9))
def test_failing_equal_weights_are_left_out(kind: str, seed: int, workers: int) -> None:
    play = MergeDriver(strategy("atlas"), seed, workers)
    play.fail = lambda work: work.kind == kind and "optional" in work.params
    whole = MergeDriver(strategy("atlas")).to_end().rows[-1].metrics
    assert play.to_end().rows[-1].metrics == {name: whole[name] for name in whole if "equal_weights" not in name}
