"""The final status and outputs of a run, collected as they are produced, and reported to MLflow and to the caller."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from resource import RUSAGE_SELF, getrusage
from traceback import format_exc
from typing import Literal

import structlog
from msgspec import structs

from ripieno._shared.warning_kinds import Warn, emit_declared, make_declared_row
from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.records.statistics.run_statistics import Summary, select_latest_metrics
from ripieno.orchestrator.records.summary.late_worker_results import compute_quantiles
from ripieno.orchestrator.records.summary.run_outcome_file import save_outcome
from ripieno.orchestrator.records.summary.run_outcome_types import MAX_WORKERS_SHOWN, Outcome, Waiting
from ripieno.orchestrator.runs.lifecycle.model_settings import add_settings
from ripieno.orchestrator.runs.lifecycle.run_folder_creation import get_model_files
from ripieno.orchestrator.runs.lifecycle.run_storage_handles import OpenRun
from ripieno.orchestrator.runs.lifecycle.waiting_report import explain_waiting
from ripieno.orchestrator.runs.verb_registry import Results, list_used_splits
from ripieno.orchestrator.runtime.verb.selection_metric_summary import describe_selection_metrics
from ripieno.orchestrator.tracking import FinalRecord, Tracker, TrackingReport
from ripieno.orchestrator.tracking.failure_tags import make_failure_tags
from ripieno.orchestrator.tracking.tracking_outcome import apply_report

TRACKER_TIMEOUT_S = 60.0  # time allowed for logging the model and final metrics
UNSCORED = (
    "Task.data({split}) returns training samples. Each call has the same seed, so draw random data with a generator "
    "for each split. To score training samples, set allow_overlap: true"
)

_log = structlog.get_logger()


def report_outcome(
    run: OpenRun, ending: RunEnd, summary: Summary, tracker: Tracker | None, total_memory_bytes: int = 0
) -> Outcome:
    """Finish the MLflow run and save the outcome in the run folder."""
    peak_memory_bytes = getrusage(RUSAGE_SELF).ru_maxrss * 1024
    for warning in ending.results.warnings:
        emit_declared(warning)
    waiting = None
    with ending.tolerate_failure("the causes of the waiting time"):
        waiting = explain_waiting(run.spec, summary.waiting)
    recorded = None
    if tracker is not None:
        final = _build_final(run, ending, summary, peak_memory_bytes)
        with ending.tolerate_failure("the model's settings"):
            final = add_settings(final, run.spec, run.files)
        recorded = tracker.finish(final if waiting is None else _add_waiting(final, waiting), TRACKER_TIMEOUT_S)
        if not recorded.complete:
            Warn.DELAYED.emit("tracking_incomplete", message=recorded.message)
    outcome = _build_outcome(run, ending, summary, peak_memory_bytes, recorded)
    outcome = replace(outcome, total_memory_bytes=total_memory_bytes, waiting=waiting)
    if recorded is not None:
        outcome = apply_report(outcome, recorded, _get_registered_name(run, ending))
    save_outcome(outcome)
    return outcome


def _get_registered_name(run: OpenRun, ending: RunEnd) -> str | None:
    """Return the name under which to register the model. A failed run keeps its model, but does not register it."""
    return None if ending.outcome == "failed" else run.spec.section.registered_as


def _build_final(run: OpenRun, ending: RunEnd, summary: Summary, peak_memory_bytes: int) -> FinalRecord:
    results = ending.results
    tags = dict(results.tags)
    if results.warnings:
        tags["ripieno.warnings"] = "\n".join(results.warnings)
    if ending.orders:
        tags["ripieno.orders"] = "\n".join(ending.orders)
    if ending.outcome == "failed":
        tags |= make_failure_tags(run.files.path, ending.cause or ending.reason, ending.reason)
    return FinalRecord(
        ending.outcome,
        ending.metrics(summary),
        get_model_files(run.spec, run.files) if ending.weights_sha256 else None,
        run.files.results if run.files.results.exists() else None,
        results.children,
        _get_registered_name(run, ending),
        tags,
        figures={**compute_run_metrics(summary, peak_memory_bytes), **ending.training_loss(summary), **results.metrics},
        measured=summary.measured,
        splits=list_used_splits(run.spec, summary.metrics),
        parents=tuple(results.parents),
        divided=results.partition_tags,
    )


def _add_waiting(final: FinalRecord, waiting: Waiting) -> FinalRecord:
    figures = {f"run/waiting/{cause}_s": seconds for cause, seconds in waiting.causes_s.items()}
    texts = {"ripieno.remedy": waiting.remedy, "ripieno.balance": waiting.balance}
    tags = {name: text for name, text in texts.items() if text}
    return structs.replace(final, figures={**final.figures, **figures}, tags={**final.tags, **tags})


def _build_outcome(
    run: OpenRun, ending: RunEnd, summary: Summary, peak_memory_bytes: int, recorded: TrackingReport | None
) -> Outcome:
    goal = run.verb.goal(run.spec).update(summary.metrics)
    done = summary.metrics.get(goal.metric, 0.0)
    losses = [("training loss", f"{loss:.4g} in the last round") for loss in ending.training_loss(summary).values()]
    warnings = map(make_declared_row, ending.results.warnings)
    return Outcome(
        run=run.files.run,
        folder=run.files.path,
        outcome=ending.outcome,
        reason=redact_credentials(ending.reason),
        metrics={**ending.metrics(summary), **ending.training_loss(summary), **ending.results.metrics},
        rounds=0 if run.spec.searches_objective or run.spec.flower else summary.rounds,
        done=done,
        total=goal.total_at(done) if goal.metric in summary.metrics or ending.outcome != "done" else 0.0,
        unit=goal.unit,
        elapsed_s=summary.elapsed_s,
        goodput=summary.goodput,
        useful_time=summary.useful_time,
        speed=summary.speed.metrics,
        workers=summary.workers if run.spec.is_task_based or summary.time_saved else (),
        faults=summary.faults,
        peak_memory_bytes=peak_memory_bytes,
        time_saved=summary.time_saved,
        weights_sha256=ending.weights_sha256,
        model_file=(run.files.merged if run.spec.of_files else run.files.model) if ending.weights_sha256 else None,
        tracking_uri=redact_credentials(run.spec.tracking_uri(run.files.state)) if recorded else "",
        tags=ending.results.tags,
        rows=(
            *warnings,
            *losses,
            *describe_selection_metrics(run.spec),
            *(("not scored", UNSCORED.format(split=split)) for split in run.spec.splits.unscored),
            *ending.results.rows,
            *(("steered", text) for text in ending.orders),
            *ending.missing,
        ),
    )


def compute_run_metrics(summary: Summary, peak_memory_bytes: int) -> dict[str, float]:
    """Return the run-level metrics. Per-worker metrics are included for up to `MAX_WORKERS_SHOWN` workers."""
    faults, workers = summary.faults, summary.workers
    metrics = {
        "run/goodput": summary.goodput,
        "run/useful_time": summary.useful_time,
        "run/elapsed_s": summary.elapsed_s,
        "run/retried": float(faults.retried),
        "run/rejected": float(faults.rejected),
        "run/repeats": float(faults.repeats),
        "run/workers_left": float(faults.left),
        "run/workers_replaced": float(faults.replaced),
        "run/peak_memory_megabytes": peak_memory_bytes / 1e6,
        **{f"run/{name}": metric for name, metric in summary.speed.metrics.items()},
    }
    metrics |= {f"run/failures/{cause.replace(' ', '_')}": float(count) for cause, count in faults.failures.items()}
    for name, seconds in (
        ("worker", faults.worker_s),
        ("aggregator", faults.aggregator_s),
        ("engine", faults.engine_s),
    ):
        if seconds:
            metrics |= {f"run/failovers/{name}": float(len(seconds)), f"run/failover_{name}_max_s": max(seconds)}
            metrics[f"run/failover_{name}_p50_s"] = compute_quantiles(seconds)[0]
    for worker in workers if len(workers) <= MAX_WORKERS_SHOWN else ():
        metrics[f"run/late/{worker.worker}"] = float(worker.late)
        metrics[f"run/late_share/{worker.worker}"] = worker.late_share
        if worker.p50_s is not None:
            for name in ("p50_s", "p90_s", "p99_s"):
                metrics[f"run/round_trip_{name}/{worker.worker}"] = getattr(worker, name)
    return metrics


@dataclass(slots=True)
class RunEnd:
    """The final status and outputs of a run.

    Attributes:
        weights_sha256: Hash of the model, once it is saved.
        final_metrics: Metrics of the saved model.
        missing: Summary rows (label, reason) for outputs that could not be produced, or only with changes.
        cause: The sentence of `reason` that says why the run failed, if `reason` has more.
        orders: The effect of each order that has steered the run.
    """

    outcome: Literal["done", "failed", "interrupted"]
    reason: str = ""
    weights_sha256: str = ""
    final_metrics: Mapping[str, float] | None = None
    results: Results = field(default_factory=Results)
    missing: list[tuple[str, str]] = field(default_factory=list)
    cause: str = ""
    orders: list[str] = field(default_factory=list)

    def metrics(self, summary: Summary) -> Mapping[str, float]:
        """Return the saved model's metrics, or the latest value of each metric if there is no model."""
        return select_latest_metrics(summary.metrics) if self.final_metrics is None else self.final_metrics

    def training_loss(self, summary: Summary) -> Mapping[str, float]:
        """Return the last round's loss, which belongs to earlier weights. Empty if `metrics` already includes it."""
        return {} if self.final_metrics is None else {n: v for n, v in summary.metrics.items() if n == "loss"}

    @contextmanager
    def tolerate_failure(self, artifact: str) -> Iterator[None]:
        """Record an exception from an optional step in `missing` instead of failing the run."""
        try:
            yield
        except Exception as error:
            # `exc_info` would log locals, including passwords
            Warn.DELAYED.emit("not_written", what=artifact, exception=format_exc())
            self.missing.append(("not written", f"{artifact}: {type(error).__name__}: {error}"))
