"""The tables that draw on several benchmarks: the README's, and the verdicts. Each is a heading row and its lines."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from functools import partial
from statistics import fmean
from typing import NamedTuple

from benchmarks.checks import RESULTS, Kind, Row, judge, load_stored_reports
from benchmarks.limits import EMPTY_TRIALS, LIMITS, LONG_TRIALS, SLOW_RANK
from benchmarks.shared_work.cases import FEATURES, GROUPED, OURS, PEER


class Headline(NamedTuple):
    """A line of the README, which compares two rows of a result file.

    Attributes:
        fields: Those that both rows have.
        systems: The field in which they differ, Ripieno's value, and the baseline's.
        baseline: The baseline's name for readers.
        own_fields: Those that only Ripieno's row has.
    """

    text: str
    benchmark: str
    result: str
    column: str
    fields: Row
    systems: tuple[str, str, str]
    baseline: str
    own_fields: Row | None = None


REBATCH = ("script", "rebatch", "plain")
TUNE = ("system", "Ripieno", "Ray Tune")
# fmt: off
HEADLINES = (
    Headline("Tokens/s with `rebatch`, on uneven text with one slow rank", "stragglers", "stragglers_compute",
             "tokens/s", {"setting": SLOW_RANK}, ("script", "rebatch", "batch_rebalance"),
             "transformers' `batch_rebalance`"),
    Headline("Tokens/s with equal lengths and ranks", "stragglers", "stragglers_compute", "tokens/s",
             {"setting": "equal lengths and ranks"}, REBATCH, "DDP"),
    Headline("Time lost to a worker killed every minute, %", "goodput", "goodput", "lost, %",
             {}, ("system", "Ripieno", "Ray Train"), "Ray Train"),
    Headline("Mean completion time on 64 simulated GPUs if half of the jobs resume, h", "scheduler", "scheduler_team",
             "mean completion, h", {}, ("scheduler", "goodput", "fair share with reservations"),
             "fair share without preemption", {"resuming, %": 50}),
    Headline("A Tune script with 1,000 empty trials, start to exit, s", "search_throughput", "search_throughput_tune",
             "whole, s", EMPTY_TRIALS, TUNE, "Ray Tune"),
    Headline("The same with 8 trials that sleep for 10 s", "search_throughput", "search_throughput_tune", "whole, s",
             LONG_TRIALS, TUNE, "Ray Tune"),
)
# fmt: on


def list_headlines() -> list[list[str]]:
    lines = [["Benchmark", "Ripieno", "Baseline"]]
    lines += [*_compare_backup_workers(), _compare_fedlaw(), _compare_autohas(), _compare_merging()]
    lines += _compare_shared_work()
    for headline in HEADLINES:
        key, own, baseline = headline.systems
        own_fields = {**headline.fields, key: own, **(headline.own_fields or {})}
        ours = _format_range(headline.result, headline.column, own_fields)
        theirs = _format_range(headline.result, headline.column, {**headline.fields, key: baseline})
        lines.append([_format_link(headline.text, headline.benchmark), ours, f"{theirs} with {headline.baseline}"])
    return lines


def list_results() -> list[list[str]]:
    """Return the headlines for the manual, which names each benchmark, because its site cannot link to the folder."""
    link = re.compile(r"\[(.+)\]\(benchmarks/(\w+)/.+\)")
    return [[link.sub(r"\1 (`\2`)", text), *figures] for text, *figures in list_headlines()]


def _compare_backup_workers() -> list[list[str]]:
    def format_range(setting: str, system: str) -> str:
        return _format_range("stragglers_backup", "tokens/s", {"setting": setting, "system": system})

    def link(text: str) -> str:
        return _format_link(text, "stragglers", "a-slow-rank-on-real-compute")

    moving = partial(format_range, "changes every 4 s")
    fixed = partial(format_range, "one slow rank")
    return [
        [
            link("**Dynamic backup workers**: tokens/s if two ranks take turns of 4 s at a quarter of their speed"),
            moving("Task"),
            f"{moving('DDP')} with DDP; {moving('Task, k = 1')} with the best fixed k",
        ],
        [
            link("The same with `balance`, if the slow rank is always the same"),
            fixed("Task, `balance`"),
            f"{fixed('DDP without the slow rank')} with DDP without that rank; {fixed('DDP')} with it",
        ],
    ]


def _compare_fedlaw() -> list[str]:
    def format_mean(rule: str) -> str:
        return _format_mean([row["accuracy %"] for row in _find_rows("fedlaw_*-*-*", {"rule": rule})])

    text = (
        "**FedLAW, extended** to the default `learned_step`: accuracy of an MLP in twelve Fashion-MNIST federations "
        "with 200 samples on the server, %"
    )
    baseline = f"{format_mean('fine_tuning')} with FedAvg, fine-tuned on those samples; {format_mean('fedavg')} without"
    return [_format_link(text, "fedlaw", "accuracy-by-rule"), format_mean("learned_step"), baseline]


def _compare_autohas() -> list[str]:
    def format_mean(method: str) -> str:
        rows = _find_rows("search_quality_equal_time_*", {"method": method, "training": "ResNet, 12,000 steps"})
        return _format_mean([accuracy for row in rows for accuracy in row["by seed"]])

    text = "**AutoHAS** within one training of 12,000 steps: accuracy of a ResNet under a FLOPs limit, on MNIST-1D, %"
    baseline = f"{format_mean('uniformly scaled')} with uniform scaling, for 1.7 times the steps"
    return [_format_link(text, "search_quality", "autohas-within-one-training"), format_mean("autohas"), baseline]


def _compare_merging() -> list[str]:
    def format_mean(method: str) -> str:
        (row,) = _find_rows("merge_quality_trials", {"method": method})
        return _format_mean(row["by seed"])

    text = "**An ensemble** of a search's twelve fine-tunes of MiniLM's last layer: accuracy, %"
    ours = f"{format_mean('ensemble')}; {format_mean('distill')} distilled into one model"
    baselines = f"{format_mean('best trial')} with the best trial; {format_mean('one long fine-tune')} with a long one"
    return [_format_link(text, "merge_quality", "a-searchs-trials"), ours, baselines]


def _compare_shared_work() -> list[list[str]]:
    cases = (
        ("search", "CPU time of a search with five of MiniLM's six blocks frozen, s", "Optuna", FEATURES),
        ("federation", "The same for a federation", "pfl-research", FEATURES),
        ("lora", "The same for a LoRA search on texts of unequal length", "Optuna", GROUPED),
        ("unshared", "The same for a one-minute search with nothing to share", "Optuna", ""),
    )
    lines = []
    for case, text, peer, remedy in cases:
        ours, plain = (_format_range(f"shared_work_{case}", "CPU, s", {"system": name}) for name in (OURS, PEER))
        rows = _find_rows(f"shared_work_{case}", {"system": remedy}) if remedy else []
        manual = [f"; {row['CPU, s']:.0f} with {remedy}" for row in rows]
        lines.append([_format_link(text, "shared_work"), ours, f"{plain} with {peer}{''.join(manual)}"])
    return lines


def _find_rows(results: str, fields: Row) -> list[Row]:
    """Return the rows that have these fields, from the result files that match a glob pattern."""
    rows = [row for file in sorted(RESULTS.glob(f"{results}.json")) for row in json.loads(file.read_bytes())["rows"]]
    if found := [row for row in rows if fields.items() <= row.items()]:
        return found
    raise ValueError(f"no row in {RESULTS}/{results}.json has {fields}; measure that benchmark")


def _format_link(text: str, benchmark: str, section: str = "") -> str:
    return f"[{text}](benchmarks/{benchmark}/README.md{'#' if section else ''}{section})"


def _format_mean(values: Sequence[float]) -> str:
    return f"{fmean(values):.1f} ({min(values):.1f} to {max(values):.1f})"


def _format_range(result: str, column: str, fields: Row) -> str:
    (row,) = _find_rows(result, fields)
    digits = 0 if row[column] >= 100 else 1
    return "{} ({} to {})".format(*(f"{row[column + end]:,.{digits}f}" for end in ("", ": from", ": to")))


def list_verdicts(kind: Kind) -> list[list[str]]:
    lines = [["Figure", "Benchmark", "Limit", "Worst case", "Result", *(["Control"] if kind == "claim" else [])]]
    for verdict in judge({kind: LIMITS[kind]}, load_stored_reports()):
        check = verdict.check
        limit = f"{check.relation} {check.limit:,g}"
        control = [f"{_format_figure(verdict.control)} ({check.control[0]})"] if check.control else []
        lines.append(
            [check.text, f"`{check.benchmark}`", limit, _format_figure(verdict.value), verdict.result, *control]
        )
    return lines


def _format_figure(value: float | None) -> str:
    return "–" if value is None else f"{round(value, 3) or round(value, 9):,.4g}"
