"""Validation accepts or rejects any input, with messages that name the key."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.preflight.exception_conversion import run_guarded
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.orchestrator.spec.json_schema_lookup import walk_keys
from ripieno.orchestrator.spec.validation_errors import Violation
from ripieno.trainers.yaml_reader import MAX_BYTES
from tests.fuzz.spec_validation import find_crash
from tests.support.message_assertions import Mentions

TASK = "tests.support.invalid_tasks:Good"
GOOD: dict[str, Any] = {"task": TASK, "train": {"workers": 1}}
MUTANTS = 60


@pytest.mark.parametrize("seed", range(MUTANTS))
@pytest.mark.slow
def test_a_mutated_spec_starts_or_is_rejected_with_a_message(seed: int) -> None:
    """More of them: `python -m tests.fuzz FIRST LAST`."""
    assert find_crash(seed) == ""


def list_violations(*overrides: str, **more: Any) -> list[str]:
    with pytest.raises(SpecInvalid) as invalid:
        check({**GOOD, **more}, overrides)
    return [str(problem) for problem in invalid.value.problems]


@pytest.mark.parametrize(
    ("override", "facts"),
    [
        ('state="a\\0b"', "state … 0000"),
        ('task="\\ud800:X"', "task … D800"),
        (f"seed={10**400}", "seed … integer … 64"),
        (f"train.epochs={10**400}", "train.epochs … integer … 64"),
        ("train.epochs=1e308", "train.epochs … 1e+308 … 1e+30"),
        ("train.epochs=1e9", "train.epochs: 1000000000 … number > 0 … <= 1,000,000"),
        ("train.workers=1000000", "train.workers: 1000000 … integer >= 1 … <= 10,000 … mapping"),
        ("search.epochs=1e-300", "search.epochs … 1e-300 … 1e-100"),
        ("storage=~/copies", "storage: ~/copies … /root/copies"),
        ("storage=/dev/null", "storage: /dev/null"),
        ("train.model.width=1e300", "train.model.width … 1e+300 … 1e+30"),
        ("train.optimizer={name: adam, lr: 0.1, betas: []}", "train.optimizer.betas: 'adam'"),
        (
            f"train.model.x={'[' * 60}{']' * 60}",
            "train.model.x … nested … 50",
        ),
        (f"train.model.x={'y' * 20_000}", "train.model.x … 20,000 … 10,000"),
        (f"train.model.x=[{'1,' * 12_000}]", "10,000 values … aliases"),
        (f"{'a.' * 60}b=1", "is … KEY=VALUE … train.workers=8"),
        ("seed=!!bool maybe", "is … YAML … KeyError: 'maybe'"),
        (
            "train.learning_rate_schedule={name: StepLR, step_size: 0}",
            "train.learning_rate_schedule: 'StepLR' … ZeroDivisionError",
        ),
        ("then=[" + "{}," * 30 + "]", "then … 30 … 20"),
    ],
)
@pytest.mark.slow
def test_values_that_no_spec_can_hold_are_rejected(override: str, facts: str) -> None:
    assert Mentions(facts) in list_violations(override)


def test_a_default_derived_from_an_invalid_value_is_not_reported() -> None:
    assert list_violations("train.local_steps=some") == [Mentions("train.local_steps: 'some' … integer >= 1")]


def test_thousands_of_errors_are_truncated() -> None:
    messages = list_violations(train={"workers": 1, **{f"key{number}": number for number in range(5000)}})
    assert len(messages) == 101
    assert Mentions("4,900") in messages


def test_the_number_of_search_and_merge_candidates_is_bounded() -> None:
    space = {f"model.a{number}": {"choice": [1, 2]} for number in range(1000)}
    assert any(
        "search.space has 1,000 parameters" in m
        for m in list_violations(train=None, search={"workers": 1, "space": space})
    )
    ties = {"ties": {"density": [0.5] * 100, "alpha": [0.5] * 100}}
    merge = {"workers": 1, "parents": {"count": 2}, "method": [ties]}
    assert Mentions("merge.method … 10,000 … 1,000") in list_violations(train=None, merge=merge)


def test_an_endless_file_is_rejected() -> None:
    with pytest.raises(SpecInvalid, match=f"/dev/zero: .* {MAX_BYTES:,} bytes"):
        check(Path("/dev/zero"))


def test_self_referential_data_are_rejected() -> None:
    endless: dict[str, Any] = {}
    endless["x"] = endless
    assert any(
        "is nested deeper than 50 levels" in message
        for message in list_violations(train={"workers": 1, "model": endless})
    )


def test_every_numeric_key_has_an_upper_bound() -> None:
    """This bounds every list, loop or sum whose size comes from the spec."""

    def numbers(schema: Any, path: str) -> Iterator[str]:
        if isinstance(schema, dict):
            if schema.get("type") in ("integer", "number") and not {"maximum", "exclusiveMaximum"} & schema.keys():
                yield path
            for key, value in schema.items():
                yield from numbers(value, f"{path}.{key}")
        elif isinstance(schema, list):
            for number, value in enumerate(schema):
                yield from numbers(value, f"{path}.{number}")

    assert [*numbers(Spec.model_json_schema(), "")] == []
    assert len([*walk_keys(())]) > 100


def test_an_unexpected_error_in_a_check_is_reported_with_its_key() -> None:
    def check_(spec: dict[str, Any]) -> Iterator[Violation]:
        yield Violation((("a",),), "a: first")
        raise ZeroDivisionError("division\nby zero")

    first, second = run_guarded(("train",), check_, {})
    assert first == Violation((("a",),), "a: first")
    assert (second.paths, second.message) == ((("train",),), Mentions("train … ZeroDivisionError: division by zero"))


@pytest.mark.parametrize("verb", ["search", "federate"])
def test_an_invalid_stage_causes_no_error_about_the_next(verb: str) -> None:
    with pytest.raises(SpecInvalid) as invalid:
        check({**GOOD, "then": [{verb: {"workers": 2, "space": 3}}, {"merge": {}}]})
    assert {problem.keys[:3] for problem in invalid.value.problems} <= {("then", 0, verb), ("then", 1, "merge")}
    assert invalid.value.problems[0].keys == ("then", 0, verb, "space")
