"""The dataset splits that a run reports as used."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest

from ripieno.orchestrator.runs.verb_registry import list_used_splits
from ripieno.orchestrator.spec import Spec

pytestmark = pytest.mark.integration


SPACE = {"optimizer.lr": {"log": [0.01, 0.1]}}
ALL = ("train", "validation", "test")


@pytest.mark.parametrize(
    ("verb", "used"),
    [
        ({"train": {"workers": 1}}, ALL),
        ({"search": {"workers": 1, "space": SPACE}}, ALL),
        ({"merge": {"workers": 1, "parents": {"count": 2}}}, ALL),
        ({"merge": {"workers": 1, "sources": ["run:a", "run:b"]}}, ALL[1:]),
        ({"federate": {"workers": 1, "clients": 3}}, ALL),
        (
            {"federate": {"workers": 1, "clients": "sites"}, "serve": {"sites": ["lyon"]}},
            ALL[1:],
        ),  # sites have their own data
    ],
)
def test_all_training_and_evaluation_splits_are_listed(verb: Mapping[str, Any], used: tuple[str, ...]) -> None:
    spec = Spec.model_validate({"task": "a:B", **verb})
    assert list_used_splits(spec, ["validation_loss", "test_loss", "loss"]) == used
