"""Merge diagnostics: per-class accuracy, prediction flips and source similarity."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import pyarrow as pa

from ripieno.orchestrator.core.interfaces import Values
from ripieno.orchestrator.result_files.arrow_tables import write_arrow
from ripieno.orchestrator.result_files.png_charts import draw_charts
from ripieno.orchestrator.verbs.merge.results.charts import chart_cosines
from ripieno.orchestrator.verbs.merge.strategy.diagnostics import AFTER, BEFORE, COSINES
from ripieno.orchestrator.verbs.merge.strategy.merge_strategy import MergeStrategy


class Flips(NamedTuple):
    """Fractions of test samples that the merge gets wrong but the best source right (`lost`), and vice versa.

    Source: Yan et al. 2021, arXiv:2011.09161, where `lost` is the negative flip rate.
    """

    lost: float
    gained: float


def write_classes(strategy: MergeStrategy, values: Values, file: Path) -> Flips | None:
    """Write the per-class test accuracy of the best source and of the merge.

    Return the flips, or None if the task is not classification or has no test data.
    """
    predictions = [
        values.get(strategy.diagnostic_outputs[name]) for name in (BEFORE, AFTER) if name in strategy.diagnostic_outputs
    ]
    if len(predictions) < 2:
        return None
    targets = predictions[0]["targets"]
    before, after = (prediction["probabilities"].argmax(dim=1) == targets for prediction in predictions)
    classes, class_indices = targets.unique(return_inverse=True)
    counts = class_indices.bincount(minlength=len(classes))
    shares = [class_indices.bincount(right.double(), minlength=len(classes)) / counts for right in (before, after)]
    columns = {
        "class": pa.array(classes.tolist(), pa.int64()),
        "samples": pa.array(counts.tolist(), pa.int64()),
        "best_source": pa.array(shares[0].tolist(), pa.float64()),
        "merge": pa.array(shares[1].tolist(), pa.float64()),
    }
    write_arrow(pa.table(columns), file)
    return Flips(float((before & ~after).double().mean()), float((after & ~before).double().mean()))


def write_cosines(strategy: MergeStrategy, values: Values, folder: Path) -> None:
    """Write cosines.arrow, one row per pair of sources, and cosines.png, unless the architectures differ."""
    if COSINES not in strategy.diagnostic_outputs:
        return
    cosines = values.get(strategy.diagnostic_outputs[COSINES])["cosines"]
    names = [entry.label for entry in strategy.sources[: len(cosines)]]
    pairs = [(first, other) for first in range(len(names)) for other in range(len(names))]
    columns = {
        "source": pa.array([names[first] for first, _ in pairs], pa.string()),
        "other": pa.array([names[other] for _, other in pairs], pa.string()),
        "cosine": pa.array(cosines.flatten().tolist(), pa.float64()),
    }
    table = pa.table(columns, metadata={"compared": "task vectors" if strategy.state.sources.base else "weights"})
    write_arrow(table, folder / "cosines.arrow")
    draw_charts(chart_cosines(table), folder / "cosines.png")
