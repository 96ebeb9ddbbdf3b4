"""Changing `resources` on resume, the only part of a stored spec that may change."""

from __future__ import annotations

from collections.abc import Sequence

from ripieno.orchestrator.runs.preflight.exception_conversion import run_guarded
from ripieno.orchestrator.runs.preflight.option_conflicts import validate_spec
from ripieno.orchestrator.spec.field_validation import validate_fields
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import Problem, SpecInvalid, collapse_lines
from ripieno.orchestrator.spec.yaml_loading import Source, apply_overrides

RESOURCES = "resources"


def override_resources(spec: Spec, overrides: Sequence[str]) -> Spec:
    """Return a stored run's spec with overrides such as "resources.per_worker.gpu=4" applied.

    Raises:
        SpecInvalid: The result is invalid, or an override is outside `resources`.
    """
    names = {override: override.partition("=")[0].strip() for override in overrides}
    settled = [override for override, name in names.items() if name.partition(".")[0] != RESOURCES]
    source = apply_overrides(Source(spec.model_dump(mode="json")), [item for item in overrides if item not in settled])
    changed, broken = validate_fields(source)
    problems = [*source.problems, *broken]
    for override in settled:
        why = (
            f"{names[override]}: cannot change after the run has started. Only keys under `{RESOURCES}` can be changed."
        )
        if spec.search is not None and names[override].startswith("search."):
            why += " `ripieno steer` changes the budget. For other keys, start a run with --set search.extends=RUN."
        problems.append(Problem(f"--set {override}", (names[override],), why))
    for violation in () if problems else run_guarded(spec.given[:1], validate_spec, changed):
        keys = violation.paths[0]
        problems.append(Problem(source.place(keys), keys, collapse_lines(violation.message)))
    if problems:
        raise SpecInvalid(source.sort_problems(problems))
    return changed.model_copy(update={"search": spec.search})  # a dump lacks its inherited trials
