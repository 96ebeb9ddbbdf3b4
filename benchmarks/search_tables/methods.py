"""The compared methods: Ripieno's searchers and those of Optuna and Syne Tune, each with its defaults."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple, Protocol, TypeAlias

from benchmarks.search_tables.lcbench_surrogate import EPOCHS
from benchmarks.search_tables.optuna_and_syne_tune import OfOptuna, OfSyneTune
from benchmarks.search_tables.search_problem import Piece, Question
from ripieno.orchestrator.searching.full_budget_searcher import FullBudgetSearcher
from ripieno.orchestrator.searching.samplers import SAMPLERS
from ripieno.orchestrator.searching.searcher import Scope, Searcher
from ripieno.orchestrator.searching.searchers import SEARCHERS
from ripieno.orchestrator.searching.space import Choice, Domain, Float, Int, Parameter, Space

MANY = 100_000  # more trials than any budget allows
STARTUP = 10
POLICY = "AutoHAS's policy"


class Method(Protocol):
    def next(self) -> Piece | None: ...

    def told(self, piece: Piece, accuracy: float) -> None: ...


class Ours:
    def __init__(self, searcher: Searcher) -> None:
        self._searcher = searcher

    def next(self) -> Piece | None:
        segment = self._searcher.next()
        return None if segment is None else Piece(segment.trial, segment.config, segment.start, segment.end)

    def told(self, piece: Piece, accuracy: float) -> None:
        self._searcher.told(piece.trial, accuracy)


class Entry(NamedTuple):
    """A method. If `sized`, its behavior depends on the total budget, so it is rerun for each budget."""

    make: Callable[[Question], Method]
    sized: bool = False


Methods: TypeAlias = Mapping[str, Entry]


def _searcher(name: str, options: Mapping[str, Any], question: Question) -> Method:
    return Ours(SEARCHERS[name](_scope(question, MANY), **options))


def _as_many_as_fit(name: str, options: Mapping[str, Any], question: Question) -> Method:
    """Create a searcher with the most trials that fit in the budget."""

    def epochs(trials: int) -> float:
        return SEARCHERS[name](_scope(question, trials), **options).epochs

    budget = question.budget * question.epochs * (1 + 1e-9)
    trials = bisect_right(range(1, 100 * question.budget), budget, key=epochs)
    return Ours(SEARCHERS[name](_scope(question, trials), **options))


def _policy(question: Question) -> Method:
    """Create a searcher that samples from the AutoHAS policy, without early stopping."""
    return Ours(FullBudgetSearcher(_scope(question, MANY), SAMPLERS["autohas"](STARTUP)))


def _scope(question: Question, trials: int) -> Scope:
    space = Space(tuple(Parameter(one["name"], _domain(one)) for one in question.ranges))
    return Scope(space, question.seed, trials, float(question.epochs))


def _domain(one: Mapping[str, Any]) -> Domain:
    if one["type"] == "categorical":
        return Choice.of(*one["choices"])
    return (Int if one["type"] == "uniform_int" else Float)(one["lower"], one["upper"], one["log"])


def _ours(name: str, **options: Any) -> Entry:
    return Entry(partial(_searcher, name, options))


CURVES: Methods = {
    "random": _ours("random"),
    "tpe": _ours("tpe"),
    "successive halving": Entry(partial(_as_many_as_fit, "successive_halving", {"first": EPOCHS / 9}), sized=True),
    "asha": _ours("asha"),
    "asha, from 1 epoch": _ours("asha", first=1.0),
    "asha, propose tpe": _ours("asha", propose="tpe"),
    "asha, propose autohas": _ours("asha", propose="autohas"),
    "hyperband": _ours("hyperband"),
    "hyperband, propose tpe": _ours("hyperband", propose="tpe"),
    "median": _ours("median"),
    "pbt": Entry(partial(_as_many_as_fit, "pbt", {}), sized=True),
    POLICY: Entry(_policy),
    "Optuna TPE": Entry(partial(OfOptuna, False)),
    "Optuna TPE, Hyperband": Entry(partial(OfOptuna, True)),
    "Syne Tune ASHA": Entry(OfSyneTune),
}

WHOLE: Methods = {
    "random": _ours("random"),
    "tpe": _ours("tpe"),
    "cma_es": _ours("cma_es"),
    "gp": _ours("gp"),
    POLICY: Entry(_policy),
    "Optuna TPE": Entry(partial(OfOptuna, False)),
}
