"""Generate the benchmark tables of the README, the manual and the pages in benchmarks/ from benchmarks/results.

A page marks each table with `<!-- table: NAME -->` and `<!-- end -->`, where NAME is a key of `TABLES`. With `--check`,
nothing is written and the exit code is 1 if a page is out of date.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeAlias

from benchmarks.checks import RESULTS, Row
from benchmarks.gpu.results import MEASURED, REAL_DEVICES
from benchmarks.shared_work.cases import CASES
from docs.benchmark_summaries import list_headlines, list_results, list_verdicts

ROOT = Path(__file__).parents[1]
MARKED = re.compile(r"(<!-- table: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
USUAL_HARDWARE = "2 CPU cores (AMD EPYC)"  # which benchmarks/README.md names, so captions need not
DELAYS = {
    "const": "equal",
    "α=0.2": "20% random",
    "α=0.7": "70% random",
    "α=1.0": "exponential",
    "Pareto": "Pareto 1.5",
    "slow4": "4 slow",
    "half": "8 slow down",
    "tide": "4, 10, 4 slow",
}
"""Column headings for the delay models of the quorum benchmark."""

LABELS = {
    "scaffold": "scaffold, no momentum",
    "scaffold, momentum": "scaffold",
    "fedlaw_paper": "fedlaw",
    "four": "4 tasks, MLP",
    "two": "2 tasks, MLP",
    "four, convolutions": "4 tasks, CNN",
    "trained apart": "MLP",
    "trained apart, convolutions": "CNN",
}
"""Clearer names for some values in the result files."""

ONE_EPOCH_RULES = (
    "fedawa, equal shares",
    "fednova",
    "median",
    "trimmed_mean",
    "geometric_median",
    "krum",
)
"""Aggregation rules that the table for five local epochs leaves out."""

COMPUTE_COLUMNS = {
    "Setting": "setting",
    "Script": "script",
    "Tokens/s": "tokens/s",
    "Over plain": "over plain",
    "Range": "range over plain",
    "Over `batch_rebalance`": lambda row: row.get("over batch_rebalance"),
    "Peak memory over plain": "memory over plain",
}

Cell: TypeAlias = str | Callable[[Row], object]
"""The name of a field, or a function of the row."""


def load_report(name: str) -> Row:
    report: Row = json.loads((RESULTS / f"{name}.json").read_text(encoding="utf-8"))
    return report


def format_value(value: object) -> str:
    if value is None:
        return "–"
    if isinstance(value, float):
        return f"{value:,.0f}" if abs(value) >= 100 else f"{value:#.3g}" if value else "0"
    return f"{value:,}" if isinstance(value, int) else LABELS.get(str(value), str(value))


def format_cell(cell: Cell, row: Row) -> str:
    return format_value(row[cell] if isinstance(cell, str) else cell(row))


def format_table(head: Sequence[str], body: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(cells)} |" for cells in (head, *body)]
    return "\n".join([lines[0], "|---" + "|--:" * (len(head) - 1) + "|", *lines[1:]])


def format_remark(template: str, rows: Sequence[Row]) -> str:
    """Fill in the template from the first row that has all its fields."""
    names = re.findall(r"{(.+?)}", template)
    row = next(row for row in rows if all(name in row for name in names))
    return template.format_map({name: format_value(row[name]) for name in names})


def format_hardware(reports: Sequence[Row]) -> str:
    """Describe the machines of these results, as in "2 CPU cores (AMD EPYC)"."""
    cores = " or ".join(map(str, sorted({report["machine"]["cores"] for report in reports})))
    cpus = ", ".join(sorted({re.sub(r"\(R\)| Processor.*", "", report["machine"]["cpu"]) for report in reports}))
    gpus = " or ".join(sorted({report["machine"].get("gpu") or "" for report in reports} - {""}))
    host = f"{cores} CPU {'core' if cores == '1' else 'cores'} ({cpus})"
    return f"one {gpus} and {host}" if gpus else host


@dataclass(frozen=True)
class Table:
    """A table with one line per result row, or a pivot table.

    Args:
        command: Arguments of `python -m benchmarks` that reproduce the results.
        results: Glob patterns of result files, without the suffix.
        columns: Headings and cells. In a pivot table, these identify the line.
        having: A field that selects one kind of row from the files.
        where: A further filter.
        pivot: The heading and the cell that each row adds to its line.
        remark: A sentence that follows the table. It is a template for the fields of a row that the table omits.
        note: A sentence that explains the command's arguments.
        source: The first word of the caption, which says how the figures were obtained.
    """

    command: str
    results: str
    columns: Mapping[str, Cell]
    having: str = ""
    where: Callable[[Row], bool] = field(default=lambda row: True)
    pivot: tuple[Cell, Cell] | None = None
    remark: str = ""
    note: str = ""
    source: str = "Measured"

    def __call__(self) -> str:
        files = [file for pattern in self.results.split() for file in sorted(RESULTS.glob(f"{pattern}.json"))]
        if not files:
            return f"No result is stored yet. `python -m benchmarks {self.command}` measures it."
        reports = [load_report(file.stem) for file in files]
        stored = [{**report["settings"], **row} for report in reports for row in report["rows"]]
        rows = [row for row in stored if (not self.having or self.having in row) and self.where(row)]
        if not rows:
            raise ValueError(f"no rows in {RESULTS}/{self.results}.json match the table")
        commits = list(dict.fromkeys(f"`{each['commit']}`" for each in (*reports, *rows) if "commit" in each))
        version = f"at commit{'s' * (len(commits) > 1)} {', '.join(commits)}"
        hardware = "" if format_hardware(reports) == USUAL_HARDWARE else f" on {format_hardware(reports)}"
        caption = f"{self.source} by `python -m benchmarks {self.command}`{hardware} {version}. {self.note}"
        remarks = [format_remark(self.remark, stored)] if self.remark else []
        return "\n\n".join([self._format(rows), *remarks, caption.rstrip()])

    def _format(self, rows: Sequence[Row]) -> str:
        lines = [tuple(format_cell(cell, row) for cell in self.columns.values()) for row in rows]
        if self.pivot is None:
            return format_table(list(self.columns), lines)
        heading, value = self.pivot
        cells = {
            (line, format_cell(heading, row)): format_cell(value, row) for line, row in zip(lines, rows, strict=True)
        }
        headings = list(dict.fromkeys(name for _, name in cells))
        body = [[*line, *(cells.get((line, name), "–") for name in headings)] for line in dict.fromkeys(lines)]
        return format_table([*self.columns, *headings], body)


def format_gpu_table() -> str:
    """Return the table of `make gpu`. Raises ValueError for a result that is tiny, or not from a real GPU."""
    settings = {file.name: load_report(file.stem)["settings"] for file in RESULTS.glob("gpu*.json")}
    for name, given in settings.items():
        if given["device"] not in REAL_DEVICES or given["size"] != "full":
            raise ValueError(f"{name} is of the {given['size']} size on {given['device']}, so it says nothing of a GPU")
    columns: dict[str, Cell] = {
        "Case": lambda row: f"`{row['case']}`",
        "Result": "result",
        "Time, ms": "ms",
        "Plain, ms": "plain, ms",
        "Time over plain": "time ratio",
        "GPU memory over plain": "memory ratio",
        "Note": lambda row: "" if row["result"] == MEASURED else row["note"].replace("|", "/"),
    }
    versions = " and ".join(sorted({given["torch"] for given in settings.values()}))
    return Table("gpu", "gpu*", columns, note=f"PyTorch was {versions}.")()


def with_range(name: str) -> Cell:
    return lambda row: "{} ({}–{})".format(*(format_value(row[name + end]) for end in ("", ": from", ": to")))


def with_text_range(name: str, text: str) -> Cell:
    """Like `with_range`, for a range that the field `text` holds as "1 to 2"."""
    return lambda row: f"{format_value(row[name])} ({row[text].replace(' to ', '–')})"


def with_error(name: str, error: str, digits: int = 1) -> Cell:
    return lambda row: f"{row[name]:.{digits}f}±{row[error]:.{digits}f}"


def ratio(name: str, reference: str) -> Cell:
    return lambda row: f"{row[name] / row[reference]:.2f}"


def scaled(name: str, unit: float) -> Cell:
    return lambda row: f"{row[name] / unit:,.1f}"


def compare_rules(epochs: int) -> Table:
    def format_accuracy(row: Row) -> str:
        return "diverges" if row.get("seeds that diverged") else format_cell(with_error("accuracy %", "sd"), row)

    parts = [f"fedlaw_{alpha}-{clients}-{epochs}" for clients in (5, 20) for alpha in (0.1, 1, 10)]
    return Table(
        "fedlaw",
        " ".join(parts),
        {"Rule": "rule"},
        where=lambda row: epochs == 1 or row["rule"] not in ONE_EPOCH_RULES,
        pivot=(lambda row: f"α={row['α']:g}, {row['clients a round']}", format_accuracy),
    )


def format_loss_ratios(row: Row) -> str:
    ratios = "/".join(f"{row[f'ratio at {mark}']:.2f}" for mark in (10, 30, 200))
    return f"{ratios} ({row['worst seed']:.2f})"


def format_lines(lines: Sequence[Sequence[str]]) -> str:
    return format_table(lines[0], lines[1:])


REGRET = with_error("regret, points", "± regret")
MERGED = ("tasks", with_error("normalized accuracy", "deviation", 2))
SKIPPED_COMPRESSIONS = (
    "half",
    "round(step=0.12) + entropy",
    "round(step=0.5) + entropy",
    "round(step=1) + flexround + entropy",
    "round(step=2) + flexround + entropy",
)
POLLUX_FOLDER = "`FOLDER` is `simulator/` in [Pollux's code](https://github.com/petuum/adaptdl/tree/osdi21-artifact)."

# fmt: off
TABLES: Mapping[str, Callable[[], str]] = {
    "headlines": lambda: format_lines(list_headlines()),
    "results": lambda: format_lines(list_results()),
    "claims": lambda: format_lines(list_verdicts("claim")),
    "regression_bounds": lambda: format_lines(list_verdicts("regression bound")),
    "goals": lambda: format_lines(list_verdicts("goal")),
    "gpu": format_gpu_table,
    "regressions": Table(
        "regressions", "regressions",
        {"Program": "program", "This code, s": with_range("now, s"), "Previous release, s": with_range("release, s")},
    ),
    "result_checks": Table(
        "result_checks", "result_checks",
        {"Run": "run", "The checks, % of a minute": with_range("of a minute, %")},
    ),
    "quorum_processes": Table(
        "backup_workers --part processes", "backup_workers_processes",
        {"Delays": "processes", "`dynamic`, s": "dynamic, s", "`full`, s": "full, s", "k = 3, s": "k=3, s"},
    ),
    "quorum_synthetic": Table(
        "backup_workers --part virtual", "backup_workers_[A-F] backup_workers_CNN backup_workers_noise",
        {"Setting": "setting"}, "ratio",
        pivot=(lambda row: DELAYS[row["round trips"]], lambda row: f"{row['ratio']:.2f}"),
    ),
    "quorum_traces": Table(
        "backup_workers --traces FOLDER", "backup_workers_traces",
        {"Trace": "round trips", "Spread": lambda row: f"{row['spread']:.2f}",
         **{f"`{name}`": ratio(name, "best static") for name in ("dynamic", "adasync", "rate", "dbw", "full")}},
        "ratio", note="`FOLDER` holds the `mini-batch-time` files of Alibaba's trace.",
    ),
    "hosts_step": Table(
        "multi_node", "multi_node",
        {"System": "system", "Step, s": with_text_range("step, s", "step, range"), "Samples/s": "samples/s",
         "Busiest link, MB": "busiest link, MB", "Engine link, kB": "engine link, kB",
         "Worker memory, MB": "worker peak, MB"},
        "system",
        remark="Without a limit on the links' rate, Ripieno is slower: its step takes {Ripieno's step, s} s, and "
        "overlapped DDP's {overlapped DDP's step, s} s.",
    ),
    "hosts_faults": Table(
        "multi_node", "multi_node",
        {"System": "system", "Samples/s with a straggler": "samples/s, straggler",
         "After SIGSTOP, s": "after SIGSTOP, s", "After SIGKILL, s": "after SIGKILL, s"},
        "system", lambda row: row["samples/s, straggler"] is not None,
    ),
    "hosts_variants": Table(
        "multi_node", "multi_node",
        {"Script": "variant", "Step, s": "script's step, s", "DDP, s": "baseline's step, s",
         "Busiest link, MB": "script's busiest link, MB", "DDP, MB": "baseline's busiest link, MB"},
        "variant",
    ),
    "hosts_traffic": Table(
        "multi_node", "multi_node",
        {"Hosts": "hosts", "Workers per host": "workers a host", "Busiest link, MB": "Ripieno's busiest link, MB",
         "DDP, MB": "DDP's busiest link, MB"},
        "Ripieno / DDP",
    ),
    "hosts_memory": Table(
        "multi_node --part memory", "multi_node_memory",
        {"Parameters": "parameters", "Peak in training, MB": "engine peak until the last step, MB",
         "Overall peak, MB": "engine peak, MB", "Host's shared memory, MB": "/dev/shm of its host, MB"},
        "engine peak, MB",
    ),
    "hosts_agreement": Table(
        "multi_node", "multi_node",
        {"Case": "case", "Measured samples/s": "measured samples/s", "Simulated": "simulated samples/s"},
        "case",
    ),
    "quorum_batches": Table(
        "backup_workers --part variable_batches", "variable_batches",
        {"Batch costs": "batches", "Samples/s over `full`'s": "speed", "Worst seed": "speed, worst seed",
         "Error of `time saved`, points": "error of time saved"},
        "batches",
        remark="In the last row, the default quorum reaches `full`'s validation loss {sooner} times sooner (worst "
        "seed: {sooner, worst seed}). With equal workers, a 4 s stall of one costs {stall, s} s.",
    ),
    "growing_loops": Table(
        "scalability --quick", "scalability",
        {"Loop over": "loop", "µs per item at 100": "µs at 100", "At 1,000": "µs at 1,000"},
        where=lambda row: row["growth"] > 1.5,
    ),
    "control_step": Table(
        "scalability --part control_plane", "control_plane",
        {"Workers": "workers", "Steps per lease": "steps per lease", "Engine per step, ms": "CPU per step, ms",
         "Worker per step, `full`, ms": "member, full, ms", "`dynamic`, ms": "member, dynamic, ms"},
        "workers",
    ),
    "control_growth": Table(
        "scalability --part control_plane", "control_plane",
        {"Steps": "steps", "Memory, MB": "memory, MB", "`resume`, CPU s": "resume, s", "`report`, CPU s": "report, s"},
        "steps",
    ),
    "hosts_projection": Table(
        "multi_node --part projection", "multi_node",
        {"Parameters": "parameters", "Nodes": "nodes", "Gradient, s": "mean gradient, s",
         "Collective step, s": "collective step, s", "Central step, s": "central step, s"},
        "collective step, s", source="Simulated",
    ),
    "whole_steps": Table(
        "step_overhead --part models", "step_overhead_models",
        {"Model": "model", "System": "system", "Step, ms": "step, ms", "Ratio": with_range("step / DDP"),
         "Worker's peak, MB": "worker's peak, MB"},
    ),
    "step_counts": Table(
        "step_overhead --part counts", "step_overhead_counts",
        {"Model": "model", "System": "system", "Operators": "operators", "Read, B": "read, B/parameter",
         "Written, B": "written, B/parameter", "Peak, B": "peak, B/parameter", "Collectives": "collectives",
         "Waits": "waits"},
        source="Counted",
    ),
    "step_overhead": Table(
        "step_overhead --part tasks", "step_overhead",
        {"Parameters": "parameters", "Workers": "processes", "Compute, ms": "compute, ms", "Ripieno, ms": "ours, ms",
         "DDP, ms": "DDP, ms", "Ratio": with_text_range("ours / DDP", "ours / DDP, range")},
        "ours / DDP",
    ),
    "step_all_reduce": Table(
        "step_overhead --part tasks", "step_overhead",
        {"Parameters": "parameters", "Workers": "processes", "Ripieno, ms": "collective, ms",
         "Bare loop, ms": "bare, ms", "Ratio, exact": "collective / DDP", "Ratio, bfloat16": "bfloat16 / DDP"},
        "collective / DDP",
    ),
    "step_scripts": Table(
        "step_overhead --part scripts", "script_overhead",
        {"Parameters": "parameters", "Ranks": "processes", "Compute, ms": "compute, ms", "Script, ms": "script, ms",
         "DDP, ms": "DDP, ms", "Bare loop, ms": "bare, ms",
         "Ratio": with_text_range("script / DDP", "script / DDP, range")},
        "script / DDP",
    ),
    "start_up": Table(
        "start_up", "start_up",
        {"System": "system", "MLflow": "MLflow", "First round, s": with_range("first round, s"),
         "Exit, s": with_range("whole, s")},
    ),
    "backlog": Table(
        "start_up --part backlog", "start_up_backlog", {"MLflow": "MLflow", "Idle, s": with_range("idle, s")},
    ),
    "fixed_cost": Table(
        "start_up --part cpu --quick", "start_up_cpu",
        {"Command": "command", "Verb": "verb", "CPU time, s": "CPU, s", "Over the plain loop": "over plain"},
    ),
    "code_copy": Table(
        "start_up --part code", "start_up_code",
        {"Copied by": "copied by", "Time per run, s": with_range("copy, s"), "Disk space, in copies": "copies"},
    ),
    "tracking": Table(
        "tracking --quick", "tracking", {"Case": "case"},
        pivot=(lambda row: f"{row['workers']} workers",
               lambda row: "{on / off:.3f} ({rounds/s off:.1f})".format(**row)),
    ),
    "csv_reading": Table(
        "csv_reading", "csv_reading",
        {"File": "file", "MB": "MB", "`read_table`, s": "read_table, s", "pyarrow, s": "pyarrow, s", "Ratio": "ratio"},
    ),
    "data_loading": Table(
        "data_loading --quick", "data_loading",
        {"Case": "case", "Ripieno, steps/s": "ripieno, steps/s", "Plain loop": "plain, steps/s"},
    ),
    "step_hooks": Table(
        "step_hooks --quick", "step_hooks",
        {"Parameters": "parameters", "Step, ms": "step, ms", "Empty hook": "empty",
         "Hook that reads the model": "uses the model", "`sparse`": "sparse"},
    ),
    "fine_tuning_memory": Table(
        "fine_tuning_memory --quick", "fine_tuning_memory",
        {"Part": "part", "Ripieno, MB": "ripieno, MB", "Plain loop, MB": "plain, MB"},
        where=lambda row: row["ripieno, MB"] + row["plain, MB"] > 0,
    ),
    "engine_memory": Table(
        "peak_memory --part engine", "peak_memory_engine",
        {"Verb": "verb", "Usual count": "usual count", "Copies": "copies", "Of those shared": "of those shared",
         "`--check`": "estimated copies",
         "Copies at ten times the count": "copies at ten times", "Of those shared ": "shared at ten times"},
    ),
    "engine_memory_distilbert": Table(
        "peak_memory --part distilbert", "peak_memory_distilbert",
        {"Run": "run", "Engine, GiB": "engine, GiB", "Of that shared": "of that shared", "`--check`": "estimate, GiB"},
    ),
    "peak_memory_workers": Table(
        "peak_memory", "peak_memory",
        {"Verb": "verb", "Count": "count", "Of": "counted", "GPU": "GPU, copies",
         "GPU and host": "GPU and host, copies"},
        where=lambda row: row["process"] == "worker",
    ),
    "goodput": Table(
        "goodput", "goodput",
        {"System": "system", "Runs": "runs", "Kills": "kills", "Time lost, %": with_range("lost, %"),
         "Samples/s": with_range("samples/s")},
    ),
    "goodput_saves": Table(
        "goodput --part saves", "goodput_saves",
        {"Model": "script", "Saves": "saves", "A save, s": "a save, s", "Between saves, s": "between saves, s",
         "Time saving, %": "saving, %", "Time auditing, %": "auditing, %",
         "Further memory over the state": "more memory / state"},
    ),
    "goodput_audit": Table(
        "goodput --part audit", "goodput_audit",
        {"Data set": "data set", "Before the first step, s": "before the first step, s",
         "The longest audit of a save, s": "an audit, s"},
    ),
    "elastic_batch": Table(
        "method_accuracy --part elastic_batch", "method_accuracy_elastic_batch", {"Workers": "workers"},
        pivot=("optimizer", lambda row: "{accuracy %:.1f} ({steps})".format(**row)),
    ),
    "gangs": Table(
        "gangs", "gangs",
        {"Trainer": "trainer", "Launcher": "started by", "Start-up, s": with_range("start-up, s"),
         "Step, ms": with_range("step, ms")},
    ),
    "gang_memory": Table(
        "gangs --part memory", "gangs_memory",
        {"Trainer": "case", "Processes per worker": "ranks", "Plain": "plain", "One worker": "one worker",
         "Two workers": "two workers"},
    ),
    "gang_quorums": Table(
        "gangs --part quorums", "gangs_quorums",
        {"Optimizer": "optimizer", "Exchange": "exchange", "`full`, s": "waiting for all, s",
         "Backup workers, s": "backup workers, s", "Speed-up": "times faster"},
    ),
    "bell": Table(
        "local_sgd", "local_sgd", {"Time between failures": "failures"},
        pivot=("quorum", lambda row: f"{row['relative goodput']:.2f} ({row['speed-up']:.1f}×)"),
    ),
    "overlap_time": Table(
        "overlap", "overlap",
        {"Link, Mbit/s": "Mbit/s", "Round, s": "a round, s", "With overlap": "with overlap"},
        "Mbit/s",
    ),
    "overlap_accuracy": Table(
        "overlap", "overlap",
        {"Optimizer": "inner", "Local steps": "local steps", "Accuracy, %": "accuracy %",
         "Points lost with overlap": with_error("points lost", "± standard error", 2)},
        "inner",
    ),
    "compression_accuracy": Table(
        "compression", "compression", {"Run": "run"}, "run", pivot=("compression", with_error("accuracy %", "±")),
    ),
    "compression_codecs": Table(
        "compression", "compression",
        {"Codec": "codec", "Encode, ms": "encode 10 M, ms", "Decode, ms": "decode 10 M, ms",
         "Break-even, Gbit/s": "break-even, Gbit/s"},
        "codec",
    ),
    "federated_simulation": Table(
        "federated_simulation", "federated_simulation federated_simulation_cnn federated_simulation_small",
        {"System": "system"},
        pivot=("model", lambda row: f"{format_value(row['clients/s'])} ({row['whole, s']:.0f})"),
    ),
    "flower_project": Table(
        "federated_simulation --part project", "federated_simulation_project",
        {"System": "system", "Median, s": "whole, s", "Fastest": "whole, s: from", "Slowest": "whole, s: to"},
    ),
    "dp_sgd": Table(
        "federated_simulation --part privacy", "federated_simulation_privacy",
        {"Model": "model", "System": "system", "Step, ms": "step, ms", "Fastest": "step, ms: from",
         "Slowest": "step, ms: to", "Memory, MB": "memory, MB", "Error": "error"},
    ),
    "rules_one_epoch": compare_rules(1),
    "rules_five_epochs": compare_rules(5),
    "fedlaw_default": Table(
        "fedlaw --part default", "fedlaw_default",
        {"Data": "data", "Proxy": "proxy", "Clients": lambda row: f"{row['clients']}, α={row['α']:g}"},
        pivot=("rule", format_loss_ratios),
    ),
    "imbalanced": Table(
        "fedlaw --part imbalanced", "fedlaw_imbalanced", {"Rule": "rule", "Setting": "setting"},
        pivot=("data", lambda row: f"{row['ratio']:.3f} ({row['worst seed']:.3f})"),
    ),
    "byzantine": Table(
        "method_accuracy --part byzantine", "method_accuracy_byzantine",
        {"Rule": "rule", "No attack": "none", "Sign flipped": "sign flipped", "Scaled ×100": "x 100",
         "Noise": "noise", "Labels flipped": "labels flipped"},
    ),
    "privacy": Table(
        "method_accuracy --part privacy", "method_accuracy_privacy", {"Protects": "privacy of"},
        pivot=(lambda row: f"ε={row['epsilon']}", with_error("accuracy %", "sd")),
    ),
    "search_curves": Table(
        "search_tables --part curves --traces FOLDER", "search_tables", {"Method": "method"},
        pivot=(lambda row: f"Budget {row['budget, trainings']}", REGRET),
        note="`FOLDER` is a clone of [yahpo_data](https://github.com/slds-lmu/yahpo_data).",
    ),
    "search_finished": Table(
        "search_tables --part tables", "search_tables_finished",
        {"Method": "method", "Regret": REGRET},
        where=lambda row: row["budget, trainings"] == 50,
    ),
    "search_flight": Table(
        "search_tables --part flight", "search_tables_flight search_tables_flight_gp",
        {"Trials": "budget, trainings", "Method": "method"},
        pivot=("world", REGRET),
    ),
    "autohas_grid": Table(
        "method_accuracy --part autohas", "method_accuracy_autohas",
        {"Method": "search", "Seeds in the top 3": "in top 3", "Cost": "cost", "Regret": "regret, points"},
    ),
    "search_quality": Table(
        "search_quality", "search_quality_*_long search_quality_*_short", {"Method": "method"},
        pivot=("setting", with_error("accuracy %", "±")),
    ),
    "search_transformers": Table(
        "search_quality --part transformers", "search_quality_defaults search_quality_transformers",
        {"Method": "method"}, pivot=("model", with_error("accuracy %", "±")),
        note="The first row is `--part defaults`. Each used one thread, beside other work.",
    ),
    "search_equal_time": Table(
        "search_quality --part 'equal time'", "search_quality_equal_time_*_2400 search_quality_equal_time_*_12000 "
        "search_quality_equal_time_MiniLM_*",
        {"Training": "training", "Method": "method", "Accuracy, %": with_error("accuracy %", "±"),
         "Seeds": lambda row: str(len(row["by seed"])), "Steps": "steps", "% of the limit": "% of the limit"},
        note="Each used one thread, beside other work.",
    ),
    "search_macro": Table(
        "search_quality --part none --traces FOLDER", "search_quality_macro", {"Method": "method"}, having="table",
        pivot=(lambda row: f"{row['queries']} queries", lambda row: "{accuracy %:.2f}±{±:.2f}".format(**row)),
        note="`FOLDER` holds [NAS-Bench-Macro](https://github.com/xiusu/NAS-Bench-Macro)'s table, renamed to "
        "`cifar10.json`. `--part none` skips the other experiments.",
    ),
    "search_throughput": Table(
        "search_throughput", "search_throughput_random search_throughput_asha", {"Method": "method"},
        where=lambda row: (row["system"], row["trials"]) == ("Ripieno", 10_000),
        pivot=(lambda row: f"`prefetch: {row['slots']}`", "trials/s"),
    ),
    "function_throughput": Table(
        "search_throughput --part function", "search_throughput_function",
        {"System": "system", "Trials": "trials", "Trials/s": "trials/s", "Process, s": "whole, s"},
        where=lambda row: row["method"] == "random",
    ),
    "tune_throughput": Table(
        "search_throughput --part tune", "search_throughput_tune",
        {"System": "system", "Trial, s": "trial, s", "Trials": "trials", "Trials/s": "trials/s",
         "Process, s": with_range("whole, s"), "Peak memory, MiB": "peak, MiB"},
    ),
    "tune_sizes": Table(
        "search_throughput --part tune_sizes", "search_throughput_tune_sizes",
        {"Trials": "trials", "Trials/s": "trials/s", "Process, s": "whole, s", "Peak memory, MiB": "peak, MiB"},
    ),
    "trial_checkpoints": Table(
        "search_throughput --part checkpoints", "search_throughput_checkpoints",
        {"System": "system", "Checkpoint, MB": "checkpoint, MB", "Process, s": "whole, s", "Trials, s": "trials, s",
         "Most checkpoints of a trial": "checkpoints per trial", "Peak memory, MB": "peak, MB"},
    ),
    "search_reading": Table(
        "search_reading", "search_reading",
        {"Trials": "trials", "Reports each": "reports", "`show`, s": "show, s", "Its start-up, s": "start-up, s",
         "`resume`, s": "resume, s"},
    ),
    "shared_work": Table(
        "shared_work --part CASE --traces FOLDER", " ".join(f"shared_work_{case}" for case in CASES),
        {"Case": "case", "System": "system", "CPU time, s": with_range("CPU, s"), "Over the peer": "over the peer",
         "Accuracy, %": with_range("accuracy, %")},
        having="system",
    ),
    "shared_work_attempts": Table(
        "shared_work --part CASE", "shared_work_dropout shared_work_augmentation",
        {"Case": "case", "Sharing off, s": with_range("sharing off, s"),
         "Added by sharing, %": with_range("added, %")},
    ),
    "table_size": Table(
        "table_size", "table_size",
        {"Cells": "cells", "CPU time, s": "CPU, s", "Of the engine, s": "engine's CPU, s",
         "The engine's peak memory, MB": "peak, MB"},
    ),
    "outcome_log": Table(
        "outcome_log", "outcome_log",
        {"Run": "run", "Steps": "steps", "Time, %": "time, %", "Log, kB": "log, kB", "Added disk space, %": "disk, %"},
    ),
    "tracking_lag": Table(
        "tracking --part lag", "tracking_lag",
        {"Trials": "trials", "Median lag, s": "median lag, s", "Longest lag, s": "longest lag, s"},
    ),
    "controller_load": Table(
        "controller_load", "controller_load",
        {"Call": "call", "Count": "count", "Median, s": "p50_s", "p99, s": "p99_s", "Maximum, s": "max_s"},
        having="call",
    ),
    "controller_memory": Table(
        "controller_load --part memory --quick", "controller_memory",
        {"Runs": "runs", "Heap, MiB": "data_mib", "Libraries, MiB": lambda row: row.get("libraries_mib"),
         "GiB for 100 runs": lambda row: row.get("GiB for 100"),
         "% of a core": "cpu_percent", "Threads": "threads", "Files": "files"},
    ),
    "controller_sizing": Table(
        "controller_load --part memory --quick", "controller_memory",
        {"Kind": lambda row: row["runs"].removeprefix("each further "),
         "Base, GiB": lambda row: row["GiB for 100"] - 100 * row["data_mib"] / 1024,
         "Per running run, MiB": "data_mib", "For 100 runs, GiB": "GiB for 100"},
        having="GiB for 100",
    ),
    "controller_ray_jobs": Table(
        "controller_load --part ray_jobs", "controller_ray_jobs",
        {"Commands": lambda row: row["system"], "First line, s": with_range("first line, s")},
        having="system",
        remark="{waiting jobs} waiting jobs start {new processes} processes, and add {added, MB} MB.",
    ),
    "controller_confinement": Table(
        "controller_load --part confinement", "controller_confinement",
        {"Place": "place", "Run": "run", "Trusted, s": "trusted, s", "Confined, s": "confined, s",
         "Added, s": with_range("added, s")},
    ),
    "controller_ui": Table(
        "controller_load --part ui", "controller_ui",
        {"Page": "page", "Size": "size", "First visit, s": "first_s", "All read, s": "read_s",
         "Later visit, s": "later_s"},
        where=lambda row: "list" in row["page"] or row["size"] == (100_000 if "steps" in row["page"] else 10_000),
    ),
    "merge_quality": Table(
        "merge_quality", "merge_quality", {"Method": "method"},
        where=lambda row: "apart" not in row["tasks"], pivot=MERGED,
    ),
    "merge_training": Table(
        "merge_quality --part training", "merge_quality_training",
        {"Case": "case", "Method": "method", "Accuracy, %": with_range("accuracy %")},
    ),
    "merge_trials": Table(
        "merge_quality --part trials", "merge_quality_trials",
        {"Method": "method", "Accuracy, %": "accuracy %",
         "By seed": lambda row: ", ".join(f"{accuracy:.1f}" for accuracy in row["by seed"]),
         "Models to serve": "forward passes"},
    ),
    "merge_unrelated": Table(
        "merge_quality", "merge_quality", {"Method": "method"}, where=lambda row: "apart" in row["tasks"], pivot=MERGED,
    ),
    **{
        f"model_compression_{model}": Table(
            f"model_compression --part {model}", f"model_compression_{model}",
            {"Method": "method", "Times smaller": "times smaller",
             "Validation, %": lambda row: f"{row['validation %']:.2f}",
             "Test, %": lambda row: row["test %"] and f"{row['test %']:.2f}"},
            where=lambda row: row["method"] not in SKIPPED_COMPRESSIONS,
        )
        for model in ("mlp", "minilm")
    },
    "merge_speed": Table(
        "merge_speed", "merge_speed merge_speed_4",
        {"Method": "method", "Model, GB": "model, GB", "Ripieno, s": "ours, s", "mergekit, s": "mergekit, s",
         "Ripieno, MB": "private, MB", "mergekit, MB": "mergekit private, MB"},
        "method", lambda row: row["model, GB"] > 1 or row["method"] == "uniform",
        note="Add `--part 4` for the 4 GB models.",
    ),
    "merge_limit": Table(
        "merge_speed --part limit", "merge_speed_limit", {"Program": "program", "Time, s": "s", "MB": "private, MB"},
    ),
    "scheduler_team": Table(
        "scheduler --part team --traces FOLDER", "scheduler_team",
        {"Scheduler": "scheduler", "Jobs that resume, %": "resuming, %",
         "Mean completion, h": with_range("mean completion, h"), "Over the baseline's": "mean completion / baseline",
         "Longest wait, h": "longest wait, h", "GPU time lost, %": "GPU time lost, %"},
        note=POLLUX_FOLDER,
    ),
    "pollux": Table(
        "scheduler --part workloads --traces FOLDER", "scheduler_workloads", {"Policy": "policy"},
        pivot=(lambda row: f"Load {row['load']}", lambda row: format(row["of Pollux's"], ".2f")),
        note=POLLUX_FOLDER,
    ),
    "scheduler_drawn": Table(
        "scheduler --part drawn --traces FOLDER", "scheduler_drawn", {"Policy": "policy"},
        where=lambda row: row["policy"] != "las",
        pivot=(lambda row: f"Load {row['load of sampled workloads']}", lambda row: format(row["of las'"], ".2f")),
        note=POLLUX_FOLDER,
    ),
    "philly": Table(
        "scheduler --quick --part philly --traces FOLDER", "scheduler_philly",
        {"Load": lambda row: str(row["load"]), "Policy": "policy", "Mean wait, min": scaled("mean wait, s", 60),
         "p99 wait, min": scaled("p99 wait, s", 60), "Mean completion, h": scaled("mean completion, s", 3600),
         "Preemptions": "stopped"},
        note=POLLUX_FOLDER,
    ),
    "scheduler_faults": Table(
        "scheduler --part faults --traces FOLDER", "scheduler_faults",
        {"Load": lambda row: str(row["load with faults"]), "Nodes' history": "history",
         "Interrupted jobs": with_range("interruptions"), "Mean completion, h": "mean completion, h"},
        note="`FOLDER` is a copy of [the trace](https://github.com/stepfun-ai/InfiniteHBD-Trace).",
    ),
    "scheduler_speed": Table(
        "scheduler --part speed", "scheduler_speed",
        {"Policy": "policy", "Users": "users", "Median, ms": "median, ms", "p99, ms": "p99, ms"},
        where=lambda row: row["jobs and GPUs"] == 10_000,
    ),
    "scheduler_idle": Table(
        "scheduler --part idle", "scheduler_idle",
        {"Workers": "workers", "First job, s": with_range("run, s"),
         "Second job's wait, s": with_range("second run waits, s")},
    ),
    "stragglers": Table(
        "stragglers", "stragglers",
        {"Case": "case", "Back end": "backend", "Share of the limit, unbalanced": "unbalanced, of the limit",
         "Balanced": "balanced, of the limit"},
        having="gain",
        remark="With `BackupWorkers`, a {stall, s} s stall of one rank costs {time lost, s} s in all. Steps usually "
        "take {usual step, s} s, and the longest delay is {longest delay, s} s. The other three do that rank's work, "
        "so they lose at least a quarter of the stall; under DDP, they lose all of it.",
    ),
    "stragglers_compute": Table("stragglers --part compute --traces FOLDER", "stragglers_compute", COMPUTE_COLUMNS),
    "stragglers_backup": Table(
        "stragglers --part backup", "stragglers_backup",
        {"Slow rank": "setting", "System": "system", "Tokens/s": with_range("tokens/s"),
         "Gradients per step": "gradients per step"},
    ),
    "stragglers_stream": Table(
        "stragglers --part stream", "stragglers_stream",
        {"Loop": "stream", "Batches/s": with_range("batches/s"), "Batches per step": "batches per step"},
    ),
    "stragglers_trl": Table("stragglers --part trl", "stragglers_trl", COMPUTE_COLUMNS),
    "stragglers_planning": Table(
        "stragglers --part planning", "stragglers_planning", {"Work": "work", "Time per step, ms": "ms"}, having="work"
    ),
    "stragglers_ranks": Table(
        "stragglers --part planning", "stragglers_planning",
        {"Level": "level", "Ranks": "ranks", "CPU time per step, ms": "CPU, ms", "Received, MB": "received, MB"},
        having="level",
    ),
    "gallery": Table(
        "gallery", "gallery",
        {"Task": "task", "Verb": "verb", "Metric": "metric", "Ripieno": "Ripieno", "Plain loop": "a plain loop"},
    ),
}
# fmt: on


def main(arguments: list[str]) -> int:
    stale = []
    for page in (ROOT / "README.md", *ROOT.glob("benchmarks/**/*.md"), *ROOT.glob("docs/pages/**/*.md")):
        before = page.read_text(encoding="utf-8")
        after = MARKED.sub(lambda mark: f"{mark[1]}\n{TABLES[mark[2]]()}\n\n{mark[3]}", before)
        if after != before and "--check" in arguments:
            stale.append(str(page.relative_to(ROOT)))
        elif after != before:
            page.write_text(after, encoding="utf-8")
    if stale:
        print(f"{', '.join(stale)}: tables differ from benchmarks/results; run: make docs", file=sys.stderr)
    return 1 if stale else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
