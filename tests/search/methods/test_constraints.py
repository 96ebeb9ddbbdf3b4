"""Constraints evaluate as in Python, and every searcher's samples satisfy them."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from dataclasses import replace
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.components import SEARCHERS
from ripieno.orchestrator.engine.spaces.search_space_constraints import (
    ConstraintInvalid,
    find_constraint_names,
    satisfies,
)
from ripieno.orchestrator.engine.spaces.space_parsing import read_space
from ripieno.orchestrator.search.constraint_validation import check_compared_choices
from ripieno.orchestrator.search.earlier_search import build_scope
from ripieno.orchestrator.search.methods.searcher_interface import Scope
from ripieno.orchestrator.spec import Spec
from ripieno.testing.simulated_search import SimulatedSearch

TEXTS = (
    "a.x * b <= 12",
    "a.x + b % 3 > 4 and not b == 2",
    "1 < a.x <= b or b in [1, 5]",
    "-b // 2 != a.x - 3 and kind not in ('z', 'y')",
    "b / 2 >= a.x",
)
SPACE, _ = read_space({"a.x": {"int": [1, 6]}, "b": {"int": [1, 6]}, "kind": {"choice": ["x", "y"]}})


@pytest.mark.parametrize("text", TEXTS)
@given(x=st.integers(1, 6), b=st.integers(1, 6), kind=st.sampled_from("xyz"))
def test_a_constraint_evaluates_as_in_python(text: str, x: int, b: int, kind: str) -> None:
    assert satisfies(text, {"a.x": x, "b": b, "kind": kind}) == eval(
        text.replace("a.x", "x"), {"x": x, "b": b, "kind": kind}
    )


CONDITIONS = st.recursive(
    st.sampled_from(["b > 1", "b < 5", "x > 1", "-x + b == 1", "x in (1, 2)"]),
    lambda inner: (
        st.builds("not ({})".format, inner)
        | st.builds("({}) {} ({})".format, inner, st.sampled_from(["and", "or"]), inner)
    ),
    max_leaves=5,
)


@given(text=CONDITIONS, b=st.integers(0, 6))
def test_an_inactive_parameter_acts_like_null_in_a_sql_check(text: str, b: int) -> None:
    with closing(sqlite3.connect(":memory:")) as database:
        (result,) = database.execute(f"select {text} from (select ? as b, null as x)", [b]).fetchone()
    assert satisfies(text, {"b": b}) == (result != 0)


def test_or_with_an_inactive_parameter_is_enforced() -> None:
    space = {
        "optimizer.name": {"choice": {"sgd": {"optimizer.momentum": {"float": [0, 0.9]}}, "adam": {}}},
        "optimizer.lr": {"log": [0.001, 1]},
    }
    constraint = "optimizer.lr < 0.01 or (optimizer.name == 'sgd' and optimizer.momentum < 0.5)"
    search = {"workers": 1, "method": "random", "trials": 40, "space": space, "constraints": [constraint]}
    searcher = SEARCHERS["random"](build_scope(Spec.model_validate({"task": "a:B", "search": search})))
    configs: list[Any] = [segment.config for segment in iter(searcher.next, None)]
    rates = [config["optimizer.lr"] for config in configs if config["optimizer.name"] == "adam"]
    assert max(rates) < 0.01


@pytest.mark.parametrize(
    "text", ["f(x)", "x[0]", "lambda: x", "(x + 1).real > 0", "x if y else z", "x :", "{x: 1}", "x ** 9"]
)
def test_other_expressions_are_rejected(text: str) -> None:
    with pytest.raises(ConstraintInvalid):
        list(find_constraint_names(text))


@pytest.mark.parametrize("text", ["kind * 9 == 'x'", "9 * [b] == [1]", "'%9d' % b == 'x'"])
def test_strings_and_lists_are_not_repeated_or_padded(text):
    with pytest.raises(TypeError, match="numbers"):
        satisfies(text, {"kind": "x", "b": 1})


def test_a_string_that_is_no_choice_is_rejected():
    texts = ("kind != 'X' or b > 1", "kind in ('y', 'z')", "'2' == b", "kind == 'x' or kind in 'xyz' or 'q' in kind")
    found = check_compared_choices(replace(SPACE, constraints=texts))
    for number, (violation, value) in enumerate(zip(found, "Xz2", strict=True)):
        assert f"search.constraints.{number}" in violation.message
        assert repr(value) in violation.message


@pytest.mark.parametrize("method", ["random", "sobol", "grid", "tpe", "asha", "successive_halving", "median"])
def test_every_trial_satisfies_the_constraints_and_small_spaces_do_not_repeat(method: str) -> None:
    space = replace(SPACE, constraints=("a.x * b <= 4", "kind == 'x' or b > 1"))
    allowed = 8 + 4  # products up to 4; of these with b > 1
    options = {"values": 6} if method == "grid" else {}
    play = SimulatedSearch(
        SEARCHERS[method](Scope(space, 0, 60, 9.0), **options), lambda config, epochs: epochs, Random(0)
    ).run()
    started = [repr(segment.config) for segment in play.started if segment.source is None]
    assert all(segment.config in space for segment in play.started)
    assert len(started) == len(set(started)) == allowed
