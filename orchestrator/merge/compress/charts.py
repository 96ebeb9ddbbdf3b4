"""Charts of a `compress` run, built from its result tables."""

from __future__ import annotations

from collections.abc import Iterator
from math import isfinite
from typing import TYPE_CHECKING

from ripieno.orchestrator.runtime.result_files.arrow_tables import read_metadata
from ripieno.orchestrator.runtime.result_files.chart_types import Chart, Series

if TYPE_CHECKING:
    import pyarrow as pa

COLORS = {"source": "gray", "chosen": "red", "within max_loss": "blue", "beyond max_loss": "orange"}
MAX_LAYERS = 30
"""Only the largest matrices are charted."""


def chart_sizes(table: pa.Table) -> Iterator[Chart]:
    """Chart each model's metric against its file size. Points carry the numbers that the summary lists."""
    metadata = read_metadata(table)
    rows = [row for row in table.to_pylist() if row["size_bytes"] and isfinite(row["value"])]
    sizes = [row["size_bytes"] for row in rows]
    data = [Series([min(sizes) / 1.1, max(sizes) * 1.1], [float(metadata["bound"])] * 2, "max_loss", "gray", "dashed")]
    for status, color in COLORS.items():
        if matching := [row for row in rows if row["status"] == status]:
            x, y, hover = ([row[column] for row in matching] for column in ("size_bytes", "value", "label"))
            data.append(Series(x, y, status, color, "dots", hover, [str(row["number"] or "") for row in matching]))
    chosen = next((row["label"] for row in rows if row["status"] == "chosen"), "the source")
    caption = "the chosen model is the smallest one whose metric is no worse than the dashed line (compress.max_loss)"
    y_label = f"validation {metadata['metric']}"
    yield Chart(f"chosen: {chosen}", caption, data, "file size (bytes)", y_label, log_x=True, height=380)


def chart_layers(table: pa.Table) -> Iterator[Chart]:
    rows = table.to_pylist()
    largest = {row["name"] for row in sorted(rows, key=lambda row: -row["elements"])[:MAX_LAYERS]}
    rows = [row for row in rows if row["name"] in largest]
    bars = Series([8 * row["size_bytes"] / row["elements"] for row in rows], list(range(len(rows))), kind="bars")
    caption = "bits per weight of the largest weight matrices in the chosen model's file"
    names = [row["name"] for row in rows]
    yield Chart("size by layer", caption, [bars], "bits per weight", y_ticks=names, height=140 + 22 * len(rows))
