"""The charts, headline metrics and texts of one run, for reports and the web UI."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

import pyarrow as pa
import yaml

from ripieno.orchestrator.formatting import format_duration, rank_metric
from ripieno.orchestrator.html_report.chart_data import EVALUATION_PREFIXES, History
from ripieno.orchestrator.html_report.charts import chart_entropy, chart_hooks, chart_learning, chart_workers
from ripieno.orchestrator.replay.recorded_run import read_run
from ripieno.orchestrator.replay.run_status import Run
from ripieno.orchestrator.result_files.chart_types import Chart
from ripieno.orchestrator.result_files.timing_charts import chart_rounds
from ripieno.orchestrator.verbs.compress.charts import chart_layers, chart_sizes
from ripieno.orchestrator.verbs.federate.results.charts import chart_client_weights, chart_clients
from ripieno.orchestrator.verbs.merge.results.charts import chart_candidates, chart_classes, chart_cosines
from ripieno.orchestrator.verbs.search.results.charts import TrialCharts, chart_importance, chart_policy

SINGLE_MODEL_VERBS = ("train", "federate")
"""Verbs that train one model and thus have learning curves. The others report through tables."""

MAX_HEADLINE_METRICS = 4

TABLE_CHARTS: Mapping[str, Callable[[pa.Table], Iterable[Chart]]] = {
    "trials.arrow": TrialCharts,
    "importance.arrow": chart_importance,
    "policy.arrow": chart_policy,
    "candidates.arrow": chart_candidates,
    "classes.arrow": chart_classes,
    "cosines.arrow": chart_cosines,
    "sizes.arrow": chart_sizes,
    "layers.arrow": chart_layers,
    "rounds.arrow": chart_clients,
    "lambda.arrow": chart_client_weights,
}


def load_tables(results: Path) -> Mapping[str, pa.Table]:
    """Load the tables that have charts from a run's results folder, by file name."""
    files = [results / name for name in TABLE_CHARTS]
    return {file.name: pa.ipc.open_file(str(file)).read_all() for file in files if file.exists()}


def build_run_charts(
    run: Run, history: History, tables: Mapping[str, pa.Table], *, with_learning: bool = True
) -> Sequence[Chart]:
    """Return all charts of a run. `tables` are its results so far; `with_learning=False` omits the learning curves."""
    _, _, waited_for, _ = history.rounds.columns
    return [
        *(chart_learning({run.name: history}) if with_learning and run.verb in SINGLE_MODEL_VERBS else ()),
        *(chart for name, build in TABLE_CHARTS.items() if tables.get(name) for chart in build(tables[name])),
        *(chart_hooks(history) if run.verb in SINGLE_MODEL_VERBS else ()),
        *chart_entropy(history),
        *(chart_rounds(history.rounds) if max(waited_for, default=0) > 1 else ()),  # a search waits for single results
        *chart_workers(history),
    ]


def select_headline_metrics(run: Run, history: History) -> Mapping[str, str]:
    """Return the headline metrics: those of the final model, or else the latest."""
    metrics = run.metrics or history.newest
    evaluated = sorted((name for name in metrics if name.startswith(EVALUATION_PREFIXES)), key=rank_metric)
    values = {name.replace("_", " "): f"{metrics[name]:.4g}" for name in evaluated[:MAX_HEADLINE_METRICS]}
    elapsed_s = run.outcome.elapsed_s if run.outcome else history.elapsed_s
    saved = run.outcome.time_saved if run.outcome else None
    if saved is not None and saved.actual_s < saved.same_data_s:
        values["time saved by backup workers"] = f"{1 - saved.actual_s / saved.same_data_s:.0%}"
    count = history.newest.get("round", history.rounds.count)  # a federation counts model versions
    rounds = {"rounds": f"{count:,.0f}"} if count else {}  # a chain has no rounds of its own
    return {**values, **rounds, "time": format_duration(elapsed_s)}


def collect_details(run: Run, words: str) -> Mapping[str, str]:
    """Return the collapsible texts by heading. `words` is the output of `ripieno show`. Raises JournalDamaged."""
    started = read_run(run.folder).started
    spec = yaml.safe_dump(dict(run.spec), sort_keys=False, allow_unicode=True)
    machine = yaml.safe_dump(started.fingerprint, sort_keys=False, allow_unicode=True)
    return {"Summary": words, "Spec": spec, "Machine": f"{machine}code: {started.code}\ncommit: {started.commit}\n"}
