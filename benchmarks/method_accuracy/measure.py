"""Small accuracy studies of individual methods. Some are compared with reference values from separate prototypes."""

from __future__ import annotations

from benchmarks.harness import Report
from benchmarks.method_accuracy import (
    autohas,
    byzantine,
    differential_privacy,
    elastic_batch,
    fedlaw,
    merging,
    weight_signatures,
)

PARTS = {
    "autohas": autohas.rows,
    "byzantine": byzantine.rows,
    "elastic_batch": elastic_batch.rows,
    "fedlaw": fedlaw.rows,
    "merging": merging.rows,
    "privacy": differential_privacy.rows,
    "signatures": weight_signatures.rows,
}


def measure(*, quick: bool, part: str = "") -> Report:
    """Run one part, or all. Raises ValueError for an unknown part."""
    if part and part not in PARTS:
        raise ValueError(f"{part!r} is not a part of method_accuracy; allowed: {', '.join(PARTS)}")
    report = Report("method_accuracy", {"quick": quick, "parts": [part] if part else [*PARTS]})
    for name in [part] if part else PARTS:
        rows, targets = PARTS[name](quick)
        report.rows.extend({"part": name, **row} for row in rows)
        report.targets.extend(targets)
    return report
