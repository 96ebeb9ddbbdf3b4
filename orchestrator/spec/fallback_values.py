"""The values that preflight checks choose for keys that the user left open."""

from __future__ import annotations

from typing import Any

from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import Keys, Violation


def apply_fallback(spec: Spec, violation: Violation) -> Spec:
    """Return a copy of the spec with the violation's fallback value."""
    changed: Spec = _replace_value(spec, violation.paths[0], violation.fallback)
    return changed


def _replace_value(within: Any, keys: Keys, value: Any) -> Any:
    """Return a copy of a section, or a list of sections, with the plain `value` at `keys`."""
    first, *rest = keys
    if isinstance(first, int):
        return [_replace_value(item, tuple(rest), value) if n == first else item for n, item in enumerate(within)]
    if rest:
        return within.model_copy(update={first: _replace_value(getattr(within, first), tuple(rest), value)})
    validated = within.model_validate({**within.model_dump(mode="json"), first: value})
    return within.model_copy(update={first: getattr(validated, first)})
