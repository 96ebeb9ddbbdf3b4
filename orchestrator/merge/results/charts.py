"""Charts of a merge, built from its result tables."""

from __future__ import annotations

from collections.abc import Iterator
from math import isfinite
from typing import TYPE_CHECKING

from ripieno.orchestrator.runtime.result_files.arrow_tables import read_metadata
from ripieno.orchestrator.runtime.result_files.chart_types import Chart, Heatmap, Series

if TYPE_CHECKING:
    import pyarrow as pa

MAX_ROWS = 20
"""Maximum number of candidates, and of sources, in the chart. Only the best are shown."""


def chart_candidates(table: pa.Table) -> Iterator[Chart]:
    """Chart the candidates above the sources, best first. Candidates that a search dropped early have no value."""
    metadata = read_metadata(table)
    rows = table.to_pylist()
    for row in rows:  # soups of one size differ in their last member; sources come first in the table
        if row.get("recipe") == "greedy_soup" and len(row["members"]) > 1:
            row["label"] += f", adding {rows[row['members'][-1]]['label'].rpartition('/')[2]}"
    rows = [row for row in rows if isfinite(row["value"])]
    rows.sort(key=lambda row: (not row["best"], row["value"] if metadata.get("mode") == "min" else -row["value"]))
    candidates, sources = ([row for row in rows if row["kind"] == kind][:MAX_ROWS] for kind in ("candidate", "source"))
    baselines = [{**row, "label": f"baseline: {row['label']}"} for row in rows if row["kind"] == "baseline"]
    merged = [*candidates, *baselines]
    rows = [*merged, *sources]
    colors = ["red" if row["best"] else "blue" for row in merged] + ["gray"] * len(sources)
    data = [
        *(Series([row["value"]] * 2, [-1, len(rows)], "best source", "gray", "dashed") for row in sources[:1]),
        Series([row["value"] for row in rows], list(range(len(rows))), color=colors, kind="dots"),
    ]
    title = next((f"chosen: {row['label']}" for row in candidates if row["best"]), "sources and candidates")
    caption = (
        "merged models are blue, the chosen one is red, and the sources are gray; "
        "fitted weights are scored on samples held out from fitting"
    )
    x = f"{metadata.get('metric', 'value')} on validation data"
    yield Chart(title, caption, data, x, y_ticks=[row["label"] for row in rows], height=140 + 22 * len(rows))


def chart_classes(table: pa.Table) -> Iterator[Chart]:
    columns = table.to_pydict()
    bars = [
        Series([str(label) for label in columns["class"]], columns[column], column.replace("_", " "), color, "bars")
        for column, color in (("best_source", "gray"), ("merge", "red"))
    ]
    yield Chart("accuracy by class", "test accuracy before and after merging", bars, "class", "accuracy")


def chart_cosines(table: pa.Table) -> Iterator[Chart]:
    columns = table.to_pydict()
    size = round(table.num_rows**0.5)
    names, cosines = columns["other"][:size], columns["cosine"]
    z = [cosines[first : first + size] for first in range(0, len(cosines), size)]
    title = f"cosine similarity of the {read_metadata(table).get('compared', 'sources')}"
    caption = "a similarity of 0 means that two models are unrelated; the columns are in the same order as the rows"
    heatmap = Heatmap(names, names, z, ("red", "pale", "blue"), (-1, 1))
    yield Chart(title, caption, heatmap, height=160 + 22 * min(size, 24))
