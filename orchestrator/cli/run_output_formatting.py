"""Rendering of runs, plans and replays for the terminal. Pure; print the results uncropped."""

from __future__ import annotations

import io
import json
import os
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

from rich.console import Console, Group, RenderableType
from rich.table import Table
from rich.text import Text

from ripieno.cluster.text_sanitizing import sanitize_cell
from ripieno.orchestrator.engine.core.messages import Cause
from ripieno.orchestrator.engine.storage.git_status import COMMIT_ENV
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.run_lookup import DEFAULT_STATE
from ripieno.orchestrator.records.run_status import Run, find_metric_name
from ripieno.orchestrator.records.summary.chain_summary import list_stage_runs
from ripieno.orchestrator.records.summary.late_worker_results import compute_quantiles
from ripieno.orchestrator.records.summary.run_outcome_types import (
    EXIT_CODE,
    MAX_WORKERS_SHOWN,
    STAGES,
    SUBJECT_ROW,
    Faults,
    Outcome,
    Plan,
    ReplayResult,
    TimeSaved,
    WorkerStats,
)
from ripieno.orchestrator.records.summary.waiting_formatting import NOTABLE_S, list_waiting_rows
from ripieno.orchestrator.runtime.result_files.run_id_file import make_server_command
from ripieno.orchestrator.runtime.strategy.progress_bar_goal import NODES_FINISHED
from ripieno.orchestrator.text_formatting import (
    format_count,
    format_duration,
    format_headline,
    format_progress,
    format_seconds,
    format_task,
    rank_metric,
)

if TYPE_CHECKING:
    from ripieno.orchestrator.cli.doctor_command import Finding
    from ripieno.orchestrator.engine.core.messages import Json
    from ripieno.orchestrator.records.federated_site_status import SiteStatus
    from ripieno.orchestrator.records.run_diff import Difference

LABEL_WIDTH = 13
"""Width of the label column, which fits "test accuracy"."""
STATUS_COLORS = {
    "done": "green",
    "failed": "red",
    "interrupted": "yellow",
    "stopped": "yellow",
    "running": "cyan",
    "waiting": "yellow",
    "paused": "yellow",
    "stopping": "yellow",
    "cancelled": "yellow",
    "damaged": "red",
}


def render_outcome(
    outcome: Outcome,
    extra_rows: Sequence[tuple[str, str]] = (),
    commands: Sequence[tuple[str, str]] | None = None,
    status: str = "",
    *,
    waited_s: float | None = None,
) -> RenderableType:
    """Render a run's outcome, files and suggested commands.

    Args:
        extra_rows: Extra (label, value) rows.
        commands: (command, label) pairs. Default: those for a run whose files are on this machine.
        status: The run's status, such as "cancelled". Default: the outcome's.
        waited_s: The time that the user has waited, if known. The run's own time lacks start-up, queueing and saving.
    """
    head = render_heading(outcome.run, status or outcome.outcome, _format_extent(outcome))
    run_time = format_duration(outcome.elapsed_s)
    head.append(run_time if waited_s is None else f"{format_duration(waited_s)} (run time {run_time})")
    rows = [
        ("training loss" if name == "loss" else name.replace("_", " "), f"{outcome.metrics[name]:.4g}")
        for name in sorted(outcome.metrics, key=rank_metric)
    ]
    own_rows = dict(outcome.rows)
    counts_trials = "trials" in own_rows or "trials so far" in dict(extra_rows)  # by status, and more recently
    replaced = {*own_rows, *(["stopped early"] if counts_trials else ())}
    rows = [(label, value) for label, value in rows if label not in replaced]
    rows[:0] = [row for row in outcome.rows if row[0] == SUBJECT_ROW]
    if outcome.time_saved is not None:
        rows.append(("time saved", _format_time_saved(outcome.time_saved)))
    if outcome.waiting is not None:
        rows.extend(list_waiting_rows(outcome.waiting))
    rows.extend(row for row in outcome.rows if row[0] != SUBJECT_ROW)
    if outcome.speed:
        rows.append(("speed", _format_speed(outcome.speed)))
    if (outcome.rounds or outcome.workers) and not _is_chain(outcome):
        rows.append(("goodput", _format_goodput(outcome)))
    rows.extend(_list_fault_rows(outcome.faults))
    if outcome.peak_memory_bytes:
        memory = f"{outcome.peak_memory_bytes / 1e6:,.0f} MB peak in the run's main process"
        if outcome.total_memory_bytes > outcome.peak_memory_bytes:  # PSS can be below the main process's RSS
            memory = f"{outcome.total_memory_bytes / 1e6:,.0f} MB peak on this host, including shared memory; {memory}"
        rows.append(("memory", memory))
    if outcome.model_file is not None:
        rows.append(("model", f"{_shorten_path(outcome.model_file)} (sha256 {outcome.weights_sha256[:12]}…)"))
    if not _is_chain(outcome):
        rows.append(("journal", _shorten_path(RunFolder(outcome.folder).journal)))
    if outcome.mlflow_run_id:
        rows.append(("MLflow", f"run {outcome.mlflow_run_id}"))
    why: list[RenderableType] = [Text(outcome.reason), ""] if outcome.reason else []
    workers = ["", _render_workers(outcome.workers)] if outcome.workers else []
    return Group(
        *why,
        head,
        "",
        render_pairs([*rows, *extra_rows]),
        *workers,
        "",
        render_commands(_suggest_commands(outcome) if commands is None else commands),
    )


def render_plan(plan: Plan) -> RenderableType:
    """Render the plan that `run --check` prints."""
    remedy = (
        "processes will share CPUs" if plan.cluster == "this machine" else "the run will ask the autoscaler for nodes"
    )
    shared = f" ({remedy})" if any(amount > plan.has.get(kind, 0) for kind, amount in plan.needs.items()) else ""
    resources = f"needs {_format_resources(plan.needs)}; has {_format_resources(plan.has)}{shared}"
    rows = [
        *([("task", plan.task)] if plan.task else []),
        *([("model", f"{plan.parameters:,} parameters")] if plan.task or plan.parameters else []),
        *plan.rows,
        *([("resources", resources)] if plan.cluster else []),
        ("state", _shorten_path(plan.state)),
    ]
    unset = {"cluster": "this machine", "tracking": "off"}
    for label, choice in plan.location.items():
        if label != "cluster" or plan.cluster:
            rows.append((label, f"{choice['value'] or unset.get(label, 'none')} ({choice['reason']})"))
    verdict = "the run can start, but see the warning above" if plan.warnings else "all checks passed"
    return Group(render_pairs(rows), "", Text(f"{verdict}; nothing was started", style="dim"))


def render_replay(result: ReplayResult) -> RenderableType:
    """Render the result of a replay."""
    verdict = Text("identical", style="green") if result.same else Text("different", style="bold red")
    has_other_weights = not result.exact and result.weights_sha256 != result.journalled_sha256
    if (result.unmade or has_other_weights) and not result.differing:
        verdict = Text("same decisions", style="yellow")
    head = Text.assemble((result.run, "bold"), "  ", verdict)
    rows = [("decisions", f"{result.decisions:,} compared, from {result.wakes:,} journal entries")]
    rows += [("differs", sentence) for sentence in result.differing]
    rows.append(("weights", f"not recomputed: {result.unmade}" if result.unmade else result.weights_sha256))
    if not result.ended:
        rows.append(("end", "the run did not finish, so the journal has no final weights to compare with"))
    if result.journalled_sha256 not in ("", result.weights_sha256):
        rows.append(("recorded", result.journalled_sha256))
    if not result.exact and result.unmade:
        rows.append(("compared", "only the run's decisions were compared"))
    elif not result.exact:
        rows.append(
            (
                "compared",
                "only the run's decisions (such as which gradients each step used) were compared. Bit-identical "
                "weights need `deterministic: strict` (or `auto` on CPUs) and `train.exchange_dtype: int32`",
            )
        )
    rows += [("written by" if result.same else "needs", sentence) for sentence in result.needs]
    return Group(head, "", render_pairs(rows))


def render_diff(first: str, other: str, differences: Sequence[Difference]) -> RenderableType:
    """Render a table with one row per difference between two runs."""
    if not differences:
        return Text(f"no recorded differences between {first} and {other}")
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="bold")
    for name in ("", first, other):
        table.add_column(name, overflow="fold")
    for name, *values in differences:
        table.add_row(
            Text(sanitize_cell(name), style="dim"), *(Text(sanitize_cell(_format_value(value))) for value in values)
        )
    return table


def _format_value(value: Json) -> str:
    if value is None:
        return "-"
    return f"{value:.4g}" if isinstance(value, float) else value if isinstance(value, str) else json.dumps(value)


def render_runs(runs: Iterable[Run], metric_: str = "") -> RenderableType:
    """Render one row per run, with its failure reason or the metric `metric_` (default: its main metric)."""
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
    for name in ("run", "status", "task", "result", "took", "started"):
        table.add_column(name, justify="right" if name == "took" else "left", no_wrap=name not in ("task", "result"))
    for run in runs:
        outcome = run.outcome
        shown = find_metric_name(run, metric_) if metric_ else ""
        result = run.failure or format_headline({shown: run.metrics[shown]} if shown else run.metrics)
        table.add_row(
            run.name,
            render_status(run.status),
            sanitize_cell(format_task(run.spec) or "files").rpartition(":")[2],
            Text(result, no_wrap=True, overflow="ellipsis"),
            format_duration(outcome.elapsed_s) if outcome else "",
            datetime.fromtimestamp(run.started_s).strftime("%b %d %H:%M"),
        )
    return table


def render_sites(sites: Iterable[SiteStatus]) -> RenderableType:
    """Render one row per federated site."""
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
    for name in ("site", "", "since", "updates", "last update"):
        table.add_column(name, justify="right" if name in ("since", "updates", "last update") else "left")
    for site in sites:
        since, last = ("" if time_s is None else format_duration(time_s) for time_s in (site.since_s, site.last_s))
        status = f"{site.status}: {site.why}" if site.why else site.status
        table.add_row(
            sanitize_cell(site.name), sanitize_cell(status), since, f"{site.updates:,}" if site.updates else "", last
        )
    return table


def render_run(
    run: Run, extra_rows: Iterable[tuple[str, str]] = (), commands: Sequence[tuple[str, str]] | None = None
) -> RenderableType:
    """Render the details of one run. `extra_rows` and `commands` are as in `render_outcome`."""
    from ripieno.orchestrator.runs.spec_summary import describe_replay, describe_stored_spec

    started = datetime.fromtimestamp(run.started_s).strftime("%Y-%m-%d %H:%M:%S")
    rows = [*extra_rows, ("started", started), *describe_stored_spec(run.spec), *describe_replay(run.spec)]
    rows.extend(("damaged", problem) for problem in run.problems)
    if run.failure and not (run.outcome and run.outcome.reason):
        rows.insert(0, ("why", run.failure))
    if run.outcome is not None and run.status != "running":
        return render_outcome(run.outcome, rows, commands, run.status)
    rows.append(("journal", _shorten_path(RunFolder(run.folder).journal)))
    resume = [("resume {}", "resume")] if run.status not in ("running", "done") or run.problems else []
    suggestions = (
        build_commands(run.folder, [*resume, ("show {} --why", "decisions")]) if commands is None else commands
    )
    return Group(render_heading(run.name, run.status), "", render_pairs(rows), "", render_commands(suggestions))


def render_finding(finding: Finding) -> RenderableType:
    """Render the result of one `doctor` check."""
    table = Table.grid(padding=(0, 2))
    table.add_column(width=1)
    table.add_column(style="dim", min_width=10)
    table.add_column(overflow="fold")
    mark = Text("✓", style="green") if finding.passed else Text("!", style="bold yellow")
    advice = (f"\n{finding.advice}", "yellow") if finding.advice else ""
    table.add_row(mark, finding.what, Text.assemble(finding.found, advice))
    return table


def render_pairs(rows: Iterable[tuple[str, str]]) -> Table:
    """Render (label, value) rows as a two-column table."""
    table = Table.grid(padding=(0, 3))
    table.add_column(style="dim", no_wrap=True, min_width=LABEL_WIDTH)
    table.add_column(overflow="fold")
    for name, value in rows:
        table.add_row(name, Text(value, overflow="fold"))
    return table


def render_text(report: RenderableType, columns: int = 120) -> str:
    """Render to plain text without colors."""
    console = Console(width=columns, file=io.StringIO(), highlight=False, markup=False, emoji=False)
    console.print(report)
    return str(console.file.getvalue())  # type: ignore[attr-defined]


def render_heading(run: str, status: str, rest: str = "") -> Text:
    """Render the first line of a run's summary."""
    return Text.assemble((status, f"bold {STATUS_COLORS.get(status, '')}"), "  ", (run, "bold"), "  ", rest)


def render_status(status: str) -> Text:
    """Render a status in its color."""
    return Text(status, style=STATUS_COLORS.get(status, ""))


def render_commands(commands: Iterable[tuple[str, str]]) -> RenderableType:
    """Render (command, label) pairs. Commands are never wrapped, so that they can be copied."""
    lines = (Text.assemble((f"{purpose:<{LABEL_WIDTH}}   ", "dim"), (command, "cyan")) for command, purpose in commands)
    return Text("\n", no_wrap=True, overflow="ignore").join(lines)


def build_commands(folder: Path, verbs: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    """Build (command, label) pairs for a run, replacing {} by its name and adding --state if needed."""
    state = folder.parent
    needs_state = state.absolute() != DEFAULT_STATE.absolute() and not _is_uploaded()
    state_option = f" --state {shlex.quote(_shorten_path(state))}" if needs_state else ""
    return [(f"ripieno {verb.format(folder.name)}{state_option}", purpose) for verb, purpose in verbs]


def _is_uploaded() -> bool:
    """Return whether this is the engine of uploaded code, whose owner reads its output on another machine."""
    return COMMIT_ENV in os.environ


def format_mlflow_command(outcome: Outcome) -> str:
    """Return the command that serves a run's MLflow database, or the address of its server."""
    return make_server_command(outcome.tracking_uri) or outcome.tracking_uri


def _is_chain(outcome: Outcome) -> bool:
    return outcome.unit.endswith(STAGES)


def _format_extent(outcome: Outcome) -> str:
    """Format the run's progress. The last round may overshoot the total, which is not shown.

    Rounds are added for training only. In a search or merge they are internal.
    """
    if outcome.unit == NODES_FINISHED and outcome.rounds:
        return f"{format_count(outcome.rounds, 'steps')} · "
    if _is_chain(outcome):
        return f"{outcome.done:g} {outcome.unit} · "
    done, total, unit = outcome.done, outcome.total, outcome.unit
    extent = format_progress(done, total, unit) if done < total else format_count(total or done, unit) if done else ""
    rounds = format_count(outcome.rounds, "rounds") if outcome.rounds and unit == "epochs" else ""
    return "".join(f"{part} · " for part in (extent, rounds) if part)


def _format_time_saved(saved: TimeSaved) -> str:
    """Format the time saved compared with waiting for all workers.

    The comparison for the same data is the fair one. The one for the same number of rounds is what papers report.
    """
    same_data, same_rounds = 1 - saved.actual_s / saved.same_data_s, 1 - saved.actual_s / saved.full_s
    prefix = "at least " if saved.unfinished else ""
    source = f"estimated from the timings of {format_count(saved.workers, 'workers')}"
    if saved.unfinished:
        source += f", {saved.unfinished} with an unfinished gradient"
    actual, full = format_duration(saved.actual_s), format_duration(saved.same_data_s)
    if same_data <= -0.005:
        advice = ". Try the quorum `full`" if saved.actual_s - saved.same_data_s >= NOTABLE_S else ""
        return (
            f"{prefix}{same_data:.0%}: skipping gradients lost time ({actual} instead of {full} if every round had "
            f"waited for all workers; {source}){advice}"
        )
    if same_data < 0.005:  # would be shown as 0%
        return (
            f"none: skipping gradients gained nothing ({actual}, vs. {prefix}{full} if every round had waited for all "
            f"workers; {source})"
        )
    return (
        f"{prefix}{same_data:.0%} vs. waiting for all workers ({actual} instead of {full} for the same data; "
        f"{same_rounds:.0%} for the same number of rounds); {source}"
    )


def _format_speed(speed: Mapping[str, float]) -> str:
    rates = {name: rate for name, rate in speed.items() if name.endswith("_per_s")}
    text = [f"{rate:,.{0 if rate >= 10 else 1}f} {name.removesuffix('_per_s')}/s" for name, rate in rates.items()]
    return ", ".join([*text, *([f"{speed['mfu']:.1%} MFU"] if "mfu" in speed else [])])


def _format_goodput(outcome: Outcome) -> str:
    used = f"{outcome.goodput:.0%} of worker results were used"
    return f"{used}; computing them took {outcome.useful_time:.0%} of the workers' time" if outcome.workers else used


def _list_fault_rows(faults: Faults) -> Iterator[tuple[str, str]]:
    """Yield rows for failures and recovery times."""
    failures = dict(faults.failures)
    if repeated := failures.pop(Cause.PREEMPTED, 0):  # also the work that was open when the run failed or stopped
        yield "interrupted", f"{format_count(repeated, 'work items')}, by a stop of the run or of a worker"
    if failures:
        failed = ", ".join(f"{count:,} {cause}" for cause, count in sorted(failures.items()))
        if faults.retried:  # restarts of trials and commands are not counted there
            failed += f"; {faults.retried:,} retried"
        yield "failed", failed
    if faults.repeats:
        yield "duplicates", f"{faults.repeats:,} results ignored"
    if faults.left:
        yield "workers lost", f"{faults.left:,}; {faults.replaced:,} returned or replaced"
    for name, failovers_s, until in (
        ("worker", faults.worker_s, "from the loss of a worker until its replacement took part in a round"),
        ("aggregator", faults.aggregator_s, "until the next step"),
        ("engine", faults.engine_s, "from the crash of the run's main process to the next round"),
    ):
        if failovers_s:
            longest = f" median, {format_seconds(max(failovers_s))} max" if len(failovers_s) > 1 else ""
            yield f"{name} recovery", f"{format_seconds(compute_quantiles(failovers_s)[0])}{longest}, {until}"


def _render_workers(workers: Sequence[WorkerStats]) -> RenderableType:
    """Render the table of workers, most often late first, limited to `MAX_WORKERS_SHOWN` rows."""
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
    table.add_column("worker", no_wrap=True)
    for name in ("results", "late", "failed", "round trip p50", "p90", "p99"):
        table.add_column(name, justify="right", no_wrap=True)
    for worker in workers[:MAX_WORKERS_SHOWN]:
        round_trips = (
            "" if trip_s is None else format_seconds(trip_s) for trip_s in (worker.p50_s, worker.p90_s, worker.p99_s)
        )
        late = f"{worker.late:,} ({worker.late_share:.0%})" if worker.late else ""
        table.add_row(
            worker.worker, f"{worker.answered:,}", late, f"{worker.failed:,}" if worker.failed else "", *round_trips
        )
    if (rest := len(workers) - MAX_WORKERS_SHOWN) > 0:
        table.add_row(Text(f"{rest:,} more in workers.arrow", style="dim"))
    return table


def _suggest_commands(outcome: Outcome) -> Sequence[tuple[str, str]]:
    """Return the (command, label) pairs to suggest after a run."""
    commands = [(format_mlflow_command(outcome), "curves")] if outcome.mlflow_run_id else []
    if outcome.unregistered:
        return [*commands, *build_commands(outcome.folder, [("track sync {}", "register")])]
    verbs = [("show {} --why", "decisions")]
    if stages := list_stage_runs(outcome.rows):
        verbs = [(f"show {stages[-1]}", "a stage")]
    retry = ("submit --name {} …" if _is_uploaded() else "resume {}", "after a fix")  # a resume keeps the upload
    if EXIT_CODE in outcome.tags:  # a command has no rounds to explain and no weights to reproduce
        verbs = [*([retry] if outcome.exit_code else []), ("logs {}", "output")]
    elif outcome.outcome == "done":
        verbs.append(("replay {}", "reproduce"))
    elif outcome.outcome == "interrupted":
        verbs.insert(0, ("resume {}", "resume"))
    elif Cause.NON_FINITE not in outcome.faults.failures:  # divergence needs a new learning rate, so a new run
        verbs.insert(0, retry)
    if outcome.outcome == "failed":
        verbs.append(("bundle {}", "bug report"))
    return [*commands, *build_commands(outcome.folder, verbs)]


def _format_resources(amounts: Mapping[str, float]) -> str:
    return ", ".join(f"{amount:g} {name}" for name, amount in amounts.items()) or "nothing"


def _shorten_path(path: Path) -> str:
    """Return the path relative to the current folder if it is inside it."""
    try:
        return str(path.absolute().relative_to(Path.cwd()))
    except ValueError:
        return str(path)
