"""Changing a stored spec on resume: its `resources`, and the keys that only affect memory."""

from __future__ import annotations

from collections.abc import Sequence

from ripieno.orchestrator.runs.preflight.exception_conversion import run_guarded
from ripieno.orchestrator.runs.preflight.option_conflicts import validate_spec
from ripieno.orchestrator.spec.field_validation import validate_fields
from ripieno.orchestrator.spec.memory_overrides import MEMORY_KEYS, MICRO_BATCH, MemoryOverrides, with_memory_overrides
from ripieno.orchestrator.spec.multi_stage_specs import preview_stage
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import Problem, SpecInvalid, collapse_lines
from ripieno.orchestrator.spec.yaml_loading import Source, apply_overrides

RESOURCES = "resources"


def override_resources(spec: Spec, overrides: Sequence[str]) -> Spec:
    """Return a stored run's spec with overrides such as "resources.per_worker.gpu=4" applied.

    Raises:
        SpecInvalid: The result is invalid, or an override is of another key.
    """
    names = {override: override.partition("=")[0].strip() for override in overrides}
    settled = [override for override, name in names.items() if not _may_change(spec, name.split("."))]
    source = apply_overrides(Source(spec.model_dump(mode="json")), [item for item in overrides if item not in settled])
    changed, broken = validate_fields(source)
    problems = [*source.problems, *broken]
    for override in settled:
        allowed = ", ".join((RESOURCES, MICRO_BATCH, *MEMORY_KEYS) if _has_memory_keys(spec) else [RESOURCES])
        why = f"{names[override]}: cannot change after the run has started. Only these can be changed: {allowed}."
        if spec.search is not None and names[override].startswith("search."):
            why += " `ripieno steer` changes the budget. For other keys, start a run with --set search.extends=RUN."
        problems.append(Problem(f"--set {override}", (names[override],), why))
    for violation in () if problems else run_guarded(spec.given[:1], validate_spec, changed):
        keys = violation.paths[0]
        problems.append(Problem(source.place(keys), keys, collapse_lines(violation.message)))
    if problems:
        raise SpecInvalid(source.sort_problems(problems))
    resumed = spec.model_copy(update={RESOURCES: changed.resources})
    if all(name.partition(".")[0] == RESOURCES for name in names.values()):
        return resumed
    stages = ((preview_stage(spec, number), preview_stage(changed, number)) for number in range(len(spec.then) + 1))
    return with_memory_overrides(resumed, *(MemoryOverrides.between(*versions) for versions in stages))


def _may_change(spec: Spec, keys: Sequence[str]) -> bool:
    if keys[0] == RESOURCES:
        return True
    is_for_memory = keys[0] in MEMORY_KEYS or (keys[-1] == MICRO_BATCH and not {"model", "space"} & {*keys})
    return is_for_memory and _has_memory_keys(spec)


def _has_memory_keys(spec: Spec) -> bool:
    """Return whether the run's own workers run a task. Real sites keep the settings that they have accepted."""
    return bool(spec.is_task_based and spec.task and not spec.served)
