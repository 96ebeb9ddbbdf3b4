"""FedLAW's γ and λ by round, for the rows of a comparison table."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import pyarrow as pa

from ripieno.orchestrator.federate.results.charts import chart_client_weights
from ripieno.orchestrator.federate.results.proxy_summary import GAMMA
from ripieno.orchestrator.federate.strategy.settings_and_metrics import LAMBDA
from ripieno.orchestrator.runtime.result_files.arrow_tables import write_arrow
from ripieno.orchestrator.runtime.result_files.chart_types import PALETTE, Chart, Series
from ripieno.orchestrator.runtime.result_files.png_charts import draw_charts
from ripieno.orchestrator.search.strategy.trial_records import Trial
from ripieno.orchestrator.spec.federated_search import SEED

MAX_PLOTTED_ROWS = 6


def write_fedlaw_curves(rows: Mapping[str, Sequence[Trial]], folder: Path) -> None:
    """Write fedlaw.arrow and fedlaw.png, if any of these rows' finished trials used FedLAW."""
    learned = {label: trials for label, trials in rows.items() if trials and trials[0].mixtures}
    if not learned:
        return
    points = [{"row": label, **point} for label in learned for trial in learned[label] for point in _list_points(trial)]
    write_arrow(pa.Table.from_pylist(points), folder / "fedlaw.arrow")
    charts = [chart for label in islice(learned, MAX_PLOTTED_ROWS) for chart in _chart_row(label, learned[label])]
    draw_charts(charts, folder / "fedlaw.png")


def _list_points(trial: Trial) -> list[dict[str, Any]]:
    return [
        {
            "seed": trial.config.get(SEED),
            "round": round_,
            "gamma": mixture[GAMMA],
            "client": name.removeprefix(LAMBDA),
            "lambda": share,
        }
        for round_, mixture in trial.mixtures
        for name, share in mixture.items()
        if name.startswith(LAMBDA)
    ]


def _chart_row(label: str, trials: Sequence[Trial]) -> Iterator[Chart]:
    lines = []
    for trial, color in zip(trials, cycle(PALETTE)):
        rounds = [round_ for round_, _ in trial.mixtures]
        scales = [mixture[GAMMA] for _, mixture in trial.mixtures]
        lines.append(Series(rounds, scales, f"seed {trial.config[SEED]}" if SEED in trial.config else "", color))
    yield Chart(f"{label}: scale γ", "the factor on the averaged weights", lines, "round", "γ", per_row=2)
    for chart in chart_client_weights(pa.Table.from_pylist(_list_points(trials[0]))):
        yield replace(chart, title=f"{label}: {chart.title}, first seed")
