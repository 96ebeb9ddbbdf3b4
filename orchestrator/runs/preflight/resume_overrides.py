"""Changing a stored spec on resume: its `resources`, `allow_changed_data`, and the keys that only affect memory."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ripieno.orchestrator.runs.preflight.exception_conversion import run_guarded
from ripieno.orchestrator.runs.preflight.option_conflicts import validate_spec
from ripieno.orchestrator.spec.field_validation import validate_fields
from ripieno.orchestrator.spec.memory_overrides import MEMORY_KEYS, MICRO_BATCH, MemoryOverrides, with_memory_overrides
from ripieno.orchestrator.spec.multi_stage_specs import preview_stage
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import Problem, SpecInvalid, collapse_lines
from ripieno.orchestrator.spec.yaml_loading import Source, apply_overrides

RESOURCES, CHANGED_DATA = "resources", "allow_changed_data"


def override_resources(spec: Spec, overrides: Sequence[str]) -> Spec:
    """Return a stored run's spec with overrides such as "resources.per_worker.gpu=4" applied.

    Raises:
        SpecInvalid: The result is invalid, or an override is of another key.
    """
    source = apply_resume_overrides(spec, spec.model_dump(mode="json"), overrides)
    changed, _ = validate_fields(source)
    problems = []
    for violation in run_guarded(spec.given[:1], validate_spec, changed):
        keys = violation.paths[0]
        problems.append(Problem(source.place(keys), keys, collapse_lines(violation.message)))
    if problems:
        raise SpecInvalid(source.sort_problems(problems))
    if all(_get_key(override).partition(".")[0] == RESOURCES for override in overrides):
        return spec.model_copy(update={RESOURCES: changed.resources})
    return adopt_changes(spec, changed)


def apply_resume_overrides(spec: Spec, data: Mapping[str, Any], overrides: Sequence[str]) -> Source:
    """Apply overrides to the data of a spec, without importing any user code.

    Raises:
        SpecInvalid: A value is invalid, or an override is of a key that cannot change.
    """
    settled = [override for override in overrides if not may_change(spec, _get_key(override))]
    source = apply_overrides(Source(dict(data)), [override for override in overrides if override not in settled])
    _, broken = validate_fields(source)
    problems = [*source.problems, *broken]
    for override in settled:
        key = _get_key(override)
        keys = RESOURCES, MICRO_BATCH, *MEMORY_KEYS, CHANGED_DATA
        allowed = ", ".join(name for name in keys if may_change(spec, name))
        why = f"{key}: cannot change after the run has started. Only these can be changed: {allowed}."
        if spec.search is not None and key.startswith("search."):
            why += " `ripieno steer` changes the budget. For other keys, start a run with --set search.extends=RUN."
        problems.append(Problem(f"--set {override}", (key,), why))
    if problems:
        raise SpecInvalid(source.sort_problems(problems))
    return source


def adopt_changes(stored: Spec, changed: Spec) -> Spec:
    """Return a stored spec with those keys of another version of it that a resume may change."""
    resumed = stored.model_copy(update={RESOURCES: changed.resources, CHANGED_DATA: changed.allow_changed_data})
    if not _has_memory_keys(stored):
        return resumed
    stages = ((preview_stage(stored, stage), preview_stage(changed, stage)) for stage in range(len(stored.then) + 1))
    return with_memory_overrides(resumed, *(MemoryOverrides.between(*versions) for versions in stages))


def may_change(spec: Spec, key: str) -> bool:
    """Return whether a resume may change a key such as "train.micro_batch_size"."""
    keys = key.split(".")
    if keys[0] == RESOURCES or (key == CHANGED_DATA and spec.records_data):
        return True
    is_for_memory = keys[0] in MEMORY_KEYS or (keys[-1] == MICRO_BATCH and not {"model", "space"} & {*keys})
    return is_for_memory and _has_memory_keys(spec)


def drop_changeable(spec: Spec, data: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return a spec's data without the keys that a resume may change, and without the options that they leave empty."""
    kept: dict[str, Any] = {}
    for name, value in data.items():
        key = f"{prefix}{name}"
        if key == "then":
            kept[name] = [drop_changeable(spec, stage, f"then.{number}.") for number, stage in enumerate(value)]
        elif may_change(spec, key):
            continue
        elif not isinstance(value, Mapping) or not value:
            kept[name] = value
        elif (inner := drop_changeable(spec, value, f"{key}.")) or not prefix:
            kept[name] = inner
    return kept


def _get_key(override: str) -> str:
    return override.partition("=")[0].strip()


def _has_memory_keys(spec: Spec) -> bool:
    """Return whether the run's own workers run a task. Real sites keep the settings that they have accepted."""
    return bool(spec.is_task_based and spec.task and not spec.served)
