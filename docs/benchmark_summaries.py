"""The tables that draw on several benchmarks: the README's, and the verdicts. Each is a heading row and its lines."""

from __future__ import annotations

import json
from typing import NamedTuple

from benchmarks.checks import RESULTS, Kind, Row, judge, load_stored_reports
from benchmarks.limits import ACCUMULATED, EMPTY_TRIALS, LIMITS, LONG_TRIALS, SLOW_RANK


class Headline(NamedTuple):
    """A line of the README, which compares two rows of a result file.

    Attributes:
        fields: Those that both rows have.
        systems: The field in which they differ, Ripieno's value, and the baseline's.
        baseline: The baseline's name for readers.
        own_fields: Those that only Ripieno's row has.
    """

    text: str
    page: str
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
    Headline("Tokens/s on text of uneven length, with `rebatch`", "stragglers", "stragglers_compute", "tokens/s",
             {"setting": ACCUMULATED}, REBATCH, "DDP"),
    Headline("Tokens/s on such text with one slow rank", "stragglers", "stragglers_compute", "tokens/s",
             {"setting": SLOW_RANK}, ("script", "rebatch", "batch_rebalance"), "transformers' `batch_rebalance`"),
    Headline("Tokens/s with equal lengths and ranks", "stragglers", "stragglers_compute", "tokens/s",
             {"setting": "equal lengths and ranks"}, REBATCH, "DDP"),
    Headline("Time lost to a worker killed every minute, %", "fault-tolerance", "goodput", "lost, %",
             {}, ("system", "Ripieno", "Ray Train"), "Ray Train"),
    Headline("Mean completion time on 64 simulated GPUs if half of the jobs resume, h", "scheduling", "scheduler_team",
             "mean completion, h", {}, ("scheduler", "goodput", "fair share with reservations"),
             "fair share without preemption", {"resuming, %": 50}),
    Headline("A Flower project, start to exit, s", "federated-simulation", "federated_simulation_project", "whole, s",
             {}, ("system", "ripieno, Flower project", "Flower"), "Flower"),
    Headline("A Tune script with 1,000 empty trials, start to exit, s", "search", "search_throughput_tune", "whole, s",
             EMPTY_TRIALS, TUNE, "Ray Tune"),
    Headline("The same with 8 trials that sleep for 10 s", "search", "search_throughput_tune", "whole, s",
             LONG_TRIALS, TUNE, "Ray Tune"),
)
# fmt: on


def list_headlines() -> list[list[str]]:
    lines = [["Benchmark", "Ripieno", "Baseline"]]
    for headline in HEADLINES:
        key, own, baseline = headline.systems
        ours = _format_range(headline, {key: own, **(headline.own_fields or {})})
        theirs = _format_range(headline, {key: baseline})
        link = f"[{headline.text}](docs/pages/benchmarks/{headline.page}.md)"
        lines.append([link, ours, f"{theirs} with {headline.baseline}"])
    return lines


def _format_range(headline: Headline, system: Row) -> str:
    rows = json.loads((RESULTS / f"{headline.result}.json").read_bytes())["rows"]
    (row,) = (row for row in rows if {**headline.fields, **system}.items() <= row.items())
    digits = 0 if row[headline.column] >= 100 else 1
    return "{} ({} to {})".format(*(f"{row[headline.column + end]:,.{digits}f}" for end in ("", ": from", ": to")))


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
