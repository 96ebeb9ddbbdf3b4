"""The compared methods: Ripieno's searchers and those of Optuna and Syne Tune, each with its defaults."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple, Protocol, TypeAlias

from benchmarks.search_tables.lcbench_surrogate import EPOCHS
from benchmarks.search_tables.optuna_and_syne_tune import OptunaMethod, SyneTuneMethod
from benchmarks.search_tables.search_problem import SearchProblem, TrainingSegment
from ripieno.orchestrator.engine.components import SEARCHERS
from ripieno.orchestrator.engine.spaces.search_space import Choice, Domain, Float, Int, Parameter, Space
from ripieno.orchestrator.search.methods.full_budget_searcher import FullBudgetSearcher
from ripieno.orchestrator.search.methods.samplers import SAMPLERS
from ripieno.orchestrator.search.methods.searcher_interface import Scope, Searcher

MANY = 100_000  # more trials than any budget allows
STARTUP = 10
POLICY = "AutoHAS's policy"


class Method(Protocol):
    def next(self) -> TrainingSegment | None: ...

    def report(self, segment: TrainingSegment, accuracy: float) -> None: ...


class RipienoMethod:
    def __init__(self, searcher: Searcher) -> None:
        self._searcher = searcher

    def next(self) -> TrainingSegment | None:
        segment = self._searcher.next()
        return None if segment is None else TrainingSegment(segment.trial, segment.config, segment.start, segment.end)

    def report(self, segment: TrainingSegment, accuracy: float) -> None:
        self._searcher.told(segment.trial, accuracy)


class Entry(NamedTuple):
    """A method. If `sized`, its behavior depends on the total budget, so it is rerun for each budget."""

    make: Callable[[SearchProblem], Method]
    sized: bool = False


Methods: TypeAlias = Mapping[str, Entry]


def _searcher(name: str, options: Mapping[str, Any], problem: SearchProblem) -> Method:
    return RipienoMethod(SEARCHERS[name](_scope(problem, MANY), **options))


def _fit_to_budget(name: str, options: Mapping[str, Any], problem: SearchProblem) -> Method:
    """Create a searcher with the most trials that fit in the budget."""

    def epochs(trials: int) -> float:
        return SEARCHERS[name](_scope(problem, trials), **options).epochs

    budget = problem.budget * problem.epochs * (1 + 1e-9)
    trials = bisect_right(range(1, 100 * problem.budget), budget, key=epochs)
    return RipienoMethod(SEARCHERS[name](_scope(problem, trials), **options))


def _policy(problem: SearchProblem) -> Method:
    """Create a searcher that samples from the AutoHAS policy, without early stopping."""
    return RipienoMethod(FullBudgetSearcher(_scope(problem, MANY), SAMPLERS["autohas"](STARTUP)))


def _scope(problem: SearchProblem, trials: int) -> Scope:
    space = Space(tuple(Parameter(one["name"], _domain(one)) for one in problem.ranges))
    return Scope(space, problem.seed, trials, float(problem.epochs))


def _domain(one: Mapping[str, Any]) -> Domain:
    if one["type"] == "categorical":
        return Choice.of(*one["choices"])
    return (Int if one["type"] == "uniform_int" else Float)(one["lower"], one["upper"], one["log"])


def _make_entry(name: str, **options: Any) -> Entry:
    return Entry(partial(_searcher, name, options))


CURVES: Methods = {
    "random": _make_entry("random"),
    "tpe": _make_entry("tpe"),
    "successive halving": Entry(partial(_fit_to_budget, "successive_halving", {"first": EPOCHS / 9}), sized=True),
    "asha": _make_entry("asha"),
    "asha, from 1 epoch": _make_entry("asha", first=1.0),
    "asha, propose tpe": _make_entry("asha", propose="tpe"),
    "asha, propose autohas": _make_entry("asha", propose="autohas"),
    "hyperband": _make_entry("hyperband"),
    "hyperband, propose tpe": _make_entry("hyperband", propose="tpe"),
    "median": _make_entry("median"),
    "pbt": Entry(partial(_fit_to_budget, "pbt", {}), sized=True),
    POLICY: Entry(_policy),
    "Optuna TPE": Entry(partial(OptunaMethod, False)),
    "Optuna TPE, Hyperband": Entry(partial(OptunaMethod, True)),
    "Syne Tune ASHA": Entry(SyneTuneMethod),
}

WHOLE: Methods = {
    "random": _make_entry("random"),
    "tpe": _make_entry("tpe"),
    "cma_es": _make_entry("cma_es"),
    "gp": _make_entry("gp"),
    POLICY: Entry(_policy),
    "Optuna TPE": Entry(partial(OptunaMethod, False)),
}

IN_FLIGHT: Methods = {name: WHOLE[name] for name in ("random", "tpe", "cma_es", "gp", "Optuna TPE")}
