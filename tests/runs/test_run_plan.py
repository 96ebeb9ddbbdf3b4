"""The plan of a run, reported without running it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from ripieno.orchestrator.runs.verb_registry import get_verb
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from tests.support.digits_runs import digits_spec
from tests.support.message_assertions import Mentions

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, "1,200 samples … 24 gradients, 6 to 24 rounds"),
        ({"workers": 1}, "1,200 samples … 24 gradients, 24 rounds"),
        ({"local_steps": 4}, "1,200 samples … 6 gradients, 2 to 6 rounds"),
    ],
)
def test_an_epoch_has_one_round_per_group_of_blocks(settings: dict[str, Any], expected: str, tmp_path: Path) -> None:
    spec = digits_spec(tmp_path, **settings)
    assert ("data", Mentions(expected)) in get_verb(spec).plan(spec, LocalTask(spec))
