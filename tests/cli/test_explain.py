"""`ripieno explain`."""

from __future__ import annotations

import shlex
from functools import cache

import pytest
import yaml

from ripieno.orchestrator.cli.explain_command import NoSuchKey, list_key_facts, render_explanation, resolve_key
from ripieno.orchestrator.cli.run_output_formatting import render_text
from ripieno.orchestrator.spec.field_validation import validate_fields
from ripieno.orchestrator.spec.json_schema_lookup import list_child_keys, walk_keys
from ripieno.orchestrator.spec.yaml_loading import Source, apply_overrides


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        ("train.batch_size", ["samples per gradient", "integer >= 1", "default         64"]),
        ("train.quorum", ['default         "dynamic"', "bell"]),
        ("train.workers", ["required"]),
        ("train.start", ["default         null"]),
        ("search.method", ["random", "asha", "autohas"]),
        ("merge.method", ["density, alpha, combine; arXiv:2306.01708", "greedy_soup"]),
        ("search.space", ["--set 'search.space={model.width: {choice: [16, 64, 256]}"]),
    ],
)
def test_explain_shows_a_keys_allowed_values_and_default(key: str, expected: list[str]) -> None:
    text = render_text(render_explanation(tuple(key.split("."))))
    assert [message for message in expected if message not in text] == []


@pytest.mark.parametrize(
    "key", [*list_child_keys(("train",)), *list_child_keys(("search",)), *list_child_keys(("federate",))]
)
@pytest.mark.slow
def test_the_example_of_a_key_is_valid(key: str) -> None:
    """Each example is checked alone, not for conflicts with other keys."""
    keys = next((verb, key) for verb in ("train", "search", "federate") if key in list_child_keys((verb,)))
    *_, last = [*list_key_facts(keys)]
    if last[0] == "example":
        flag, override = shlex.split(last[1])
        assert flag == "--set"
        data = apply_overrides(Source({"task": "a:B", keys[0]: {"workers": 2}}), [override]).data
        _, problems = validate_fields(Source(data))
        assert [problem for problem in problems if problem.keys[: len(keys)] == keys] == []


def test_a_key_may_be_given_by_its_last_part_and_a_wrong_one_suggests_the_nearest() -> None:
    assert resolve_key("batch_size") == ("train", "batch_size")
    with pytest.raises(NoSuchKey, match=r"'train.quorun'; did you mean 'quorum'\?$"):
        resolve_key("train.quorun")
    with pytest.raises(NoSuchKey, match=r"'quorm'; did you mean 'quorum'\?$"):
        resolve_key("quorm")


@pytest.mark.slow
def test_every_key_can_be_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(yaml, "safe_load", cache(yaml.safe_load))  # each key would parse the templates again
    assert all(len(render_text(render_explanation(keys))) > 50 for keys in walk_keys(()) if len(keys) < 4)
