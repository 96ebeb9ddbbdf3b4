"""The line that names a run in the terminal and in the web UI."""

from __future__ import annotations

from ripieno.orchestrator.runs.spec_summary import summarize_spec
from ripieno.orchestrator.spec import Spec
from tests.support.message_assertions import Mentions


def test_a_ray_job_is_named_with_its_size() -> None:
    command = {"args": ["python", "train.py"], "ray": {}, "workers": 2}
    spec = Spec.model_validate({"command": command, "resources": {"per_worker": {"gpu": 4}}})
    assert summarize_spec(spec) == Mentions("Ray job … train.py … 2 nodes … 8 GPUs")


def test_a_search_is_named_without_its_space() -> None:
    search = {"workers": 2, "method": "random", "trials": 8, "space": {"optimizer.lr": {"log": [0.01, 0.3]}}}
    text = summarize_spec(Spec.model_validate({"task": "task:Digits", "search": search}))
    assert text == Mentions("Digits … random … 8 trials")
    assert "optimizer.lr" not in text
