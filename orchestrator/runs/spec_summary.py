"""Human-readable summaries of a spec."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ripieno.orchestrator.jobs.command.verb_definition import RAY_JOB_ROW
from ripieno.orchestrator.records.stored_specs import parse_stored
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.verb_registry import get_verb
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.multi_stage_specs import extract_stage
from ripieno.orchestrator.text_formatting import format_task


def summarize_spec(spec: Spec) -> str:
    """Summarize a spec in one line."""
    if spec.command is not None and spec.command.ray:
        return f"{RAY_JOB_ROW}: {format_task(spec.model_dump())} · {dict(get_verb(spec).describe(spec))[RAY_JOB_ROW]}"
    if spec.command is not None or spec.flower is not None:
        return format_task(spec.model_dump())
    if spec.searches_objective:
        return f"search {format_task(spec.model_dump())} · {dict(get_verb(spec).describe(spec))['search']}"
    first = "federate" if spec.federate else next(iter(spec.compare.of if spec.compare else ()), spec.verb)
    verbs = ", then ".join([first, *(stage.verb for stage in spec.then)])
    settings = [] if spec.then else get_verb(spec).describe(spec)
    if spec.search is not None:
        settings = [("", text) for label, text in settings if label == "search"]
    return " · ".join(
        [f"{verbs} {spec.task.rpartition(':')[2] or 'files'}", *(f"{name} {value}".strip() for name, value in settings)]
    )


def summarize_stored_spec(spec: Mapping[str, Any]) -> str:
    """Summarize a stored spec in one line; only its task if it is damaged or from a newer release."""
    try:
        return summarize_spec(parse_stored(spec))
    except ValueError:
        return str(spec.get("task", "?"))


def describe_stored_spec(spec: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Describe a stored spec as (label, text) rows; only its task if it is damaged or from a newer release."""
    try:
        parsed = parse_stored(spec)
        task = [("task", parsed.task)] if parsed.task else []
        return [*task, *get_verb(parsed).describe(parsed)]
    except ValueError:
        return [("task", str(spec.get("task", "?")))]


def describe_replay(spec: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return a row that says what a replay of a Task's run verifies; none for other runs or an unreadable spec."""
    try:
        first = parse_stored(spec)
        stages = [first, *(extract_stage(first, number) for number in range(1, len(first.then) + 1))]
    except ValueError:
        return []
    offer = "decisions and bit-identical weights" if all(stage.exact for stage in stages) else "decisions only"
    return [("replayable", offer)] if first.task else []


def describe_stored_method(spec: Mapping[str, Any], outcome: Outcome) -> str:
    """Name the method of a run, or of each stage of a chain; "" if the spec is damaged or from a newer release."""
    try:
        first = parse_stored(spec)
        stages = [first, *(extract_stage(first, number) for number in range(1, len(first.then) + 1))]
        methods = [get_verb(stage).describe_method(stage, outcome) for stage in stages]
    except ValueError:
        return ""
    return ", then ".join(filter(None, methods))
