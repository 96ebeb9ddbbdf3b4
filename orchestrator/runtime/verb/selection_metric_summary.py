"""The summary's statement of each metric that a run decided by, since its default and direction follow from names."""

from __future__ import annotations

from collections.abc import Iterator

from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.shared_sections import ByMetric, Section


def describe_selection_metrics(spec: Spec) -> list[tuple[str, str]]:
    """Return a summary row for each metric and direction, with the sections of the spec that use it."""
    if spec.of_files or (spec.search is not None and not spec.search.has_metric):
        return []
    users: dict[str, list[str]] = {}
    for key, section in _find_selections(spec.verb, spec.section):
        better = "higher" if section.direction == "max" else "lower"
        users.setdefault(f"{section.metric}, {better} is better", []).append(key)
    return [("metric", f"{text} ({', '.join(keys)})") for text, keys in users.items()]


def _find_selections(key: str, section: Section) -> Iterator[tuple[str, ByMetric]]:
    if isinstance(section, ByMetric):
        yield key, section
    for name, value in section:
        if isinstance(value, Section):
            yield from _find_selections(f"{key}.{name}", value)
