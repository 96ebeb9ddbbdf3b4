"""Table and plot of the AutoHAS policy's training."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path

import pyarrow as pa
from scipy.stats import kendalltau

from ripieno.orchestrator.engine.core.messages import Row
from ripieno.orchestrator.runtime.result_files.arrow_tables import write_arrow
from ripieno.orchestrator.runtime.result_files.png_charts import draw_charts
from ripieno.orchestrator.search.results.charts import chart_policy


def write_policy(rows: Iterable[Row], folder: Path) -> None:
    """Write policy.arrow, one row per policy update, and policy.png. Other metrics rows are ignored."""
    updates = [row.metrics for row in rows if "update" in row.metrics]
    names = list(dict.fromkeys(name for metrics in updates for name in metrics))
    table = pa.table({name: pa.array([metrics.get(name) for metrics in updates], pa.float64()) for name in names})
    write_arrow(table, folder / "policy.arrow")
    draw_charts(chart_policy(table) if updates else (), folder / "policy.png")


def compute_rank_agreement(order: Sequence[int]) -> float:
    """Return Kendall's tau between the policy's ranking of configurations and their ranking after retraining.

    `order` lists the policy's ranks (0 is best) of at least two configurations, best retrained one first.
    """
    return float(kendalltau(range(len(order)), order).statistic)
