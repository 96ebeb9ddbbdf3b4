"""Small accuracy studies of individual methods."""

from __future__ import annotations

from benchmarks.harness import Report
from benchmarks.method_accuracy import autohas, byzantine, differential_privacy, elastic_batch

PARTS = {
    "autohas": autohas.rows,
    "byzantine": byzantine.rows,
    "elastic_batch": elastic_batch.rows,
    "privacy": differential_privacy.rows,
}


def measure(*, quick: bool, part: str = "") -> Report:
    """Run one part, or all. Raises ValueError for an unknown part."""
    if part and part not in PARTS:
        raise ValueError(f"{part!r} is not a part of method_accuracy; allowed: {', '.join(PARTS)}")
    report = Report("method_accuracy", {"quick": quick, "parts": [part] if part else [*PARTS]})
    for name in [part] if part else PARTS:
        report.rows.extend({"part": name, **row} for row in PARTS[name](quick))
    return report
