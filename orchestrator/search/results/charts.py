"""Charts of a search, built from its result tables."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import accumulate
from math import nan
from typing import TYPE_CHECKING, Any

from ripieno.orchestrator.records.trial_table_rows import format_config_value
from ripieno.orchestrator.runtime.result_files.arrow_tables import read_metadata
from ripieno.orchestrator.runtime.result_files.chart_types import (
    PALETTE,
    Chart,
    Parallel,
    Series,
    build_band,
    classify_values,
)

if TYPE_CHECKING:
    import pyarrow as pa

CONFIG, OBJECTIVE, TOP_PROBABILITY = "config.", "objective.", "most/"  # column prefixes
CHOSEN, LEADING = "chosen", "leading"  # the roles of the highlighted trial
MAX_PARAMETERS, MAX_CURVES, MAX_LINES = 12, 200, 1000


class TrialCharts:
    """Charts of the trial table. Without its metadata, the top-ranked trial is taken as chosen and gives the mode.

    The metadata's `split` is that of the values, and `role` replaces "chosen" while the search has not chosen a trial.
    """

    def __init__(self, table: pa.Table) -> None:
        self._columns: list[str] = table.column_names
        self._all: list[dict[str, Any]] = table.to_pylist()
        self._rows = rows = [row for row in self._all if row["value"] is not None]
        metadata = read_metadata(table)
        top = min(rows, key=lambda row: row["rank"] or len(rows) + 1, default={"trial": 0, "value": 0.0})
        mode = metadata.get("mode") or ("min" if any(row["value"] > top["value"] for row in rows) else "max")
        self._metric, self._better = metadata.get("metric", "value"), max if mode == "max" else min
        self._metric = f"{metadata.get('split', '')} {self._metric}".lstrip()
        self._role = metadata.get("role", CHOSEN)
        self._unit = metadata.get("unit", "epochs")
        self._chosen, self._top = int(metadata.get("chosen", top["trial"])), top
        self._ranked = sorted(rows, key=lambda row: row["value"], reverse=mode == "max")
        self._parameters = [name for name in self._columns if name.startswith(CONFIG)][:MAX_PARAMETERS]

    def __iter__(self) -> Iterator[Chart]:
        """Yield all charts, for a web page."""
        if not self._rows:
            return
        yield from (self.chart_values(), *self.chart_fronts())
        if any(len(row["points"]) > 1 for row in self._rows):
            yield from (self.chart_curves(), *self._chart_lengths())
        yield from self.chart_parallel()
        yield from map(self._chart_parameter, self._parameters)

    def chart_values(self) -> Chart:
        """Chart each trial's value, and the best so far."""
        rows = sorted(self._rows, key=lambda row: row["trial"])
        x, y = [row["trial"] for row in rows], [row["value"] for row in rows]
        colors = ["red" if row["trial"] == self._chosen else "blue" for row in rows]
        data = [
            Series(x, list(accumulate(y, self._better)), "best so far", "gray", "steps"),
            Series(x, y, color=colors, kind="dots", hover=[describe_trial(row) for row in rows]),
        ]
        if missing := [row["trial"] for row in self._all if row["value"] is None]:
            data.append(Series(missing, [min(y, default=0.0)] * len(missing), "no value", "orange", "crosses"))
        verb = "was chosen" if self._role == CHOSEN else f"is {self._role}"
        title = f"trial {self._chosen} {verb}" if rows else "no trial had a value"
        if any(row["trial"] == self._chosen and row["value"] != self._top["value"] for row in rows):
            title += f"; trial {self._top['trial']} had the best value"
        caption = f"{len(rows)} trials; the {self._role} one is red"
        return Chart(title, caption, data, "trial", self._metric, per_row=2)

    def chart_curves(self) -> Chart:
        """Chart the learning curves of the chosen trial and of at most `MAX_CURVES` others."""
        others = [row for row in self._ranked if row["trial"] != self._chosen]
        stride = 1 + len(others) // MAX_CURVES
        name = "other trials" if stride == 1 else f"one in {stride} other trials"
        gap = {"epochs": nan, "value": nan}
        lines = [point for row in others[::stride] for point in (*row["points"], gap)]
        ends = [point for row in others[::stride] for point in row["points"][-1:]]
        chosen = [point for row in self._rows if row["trial"] == self._chosen for point in row["points"]]
        data = [
            Series(*_split_points(lines), name, "gray"),
            Series(*_split_points(ends), color="gray", kind="dots"),
            Series(*_split_points(chosen), f"trial {self._chosen}", "red"),
        ]
        return Chart("learning curves", "a dot marks where a trial stopped", data, self._unit, self._metric, per_row=2)

    def chart_fronts(self) -> Iterator[Chart]:
        """Chart the metric against each additional objective."""
        objectives = [name for name in self._columns if name.startswith(OBJECTIVE)]
        for column in objectives:
            rows = sorted((row for row in self._rows if row[column] is not None), key=lambda row: row[column])
            front, others = ([row for row in rows if bool(row.get("on_front")) is on] for on in (True, False))
            x, y = [row[column] for row in front], [row["value"] for row in front]
            colors = ["red" if row["trial"] == self._chosen else "blue" for row in front]
            hover = [describe_trial(row) for row in others]
            data = [
                Series([row[column] for row in others], [row["value"] for row in others], "", "gray", "dots", hover),
                *([Series(x, y)] if len(objectives) == 1 else []),
                Series(x, y, "", colors, "dots", [*map(describe_trial, front)], [str(row["trial"]) for row in front]),
            ]
            title, (_, wide) = f"Pareto front: {len(front)} of {len(self._all)} trials", classify_values(x)
            caption = f"trials on the Pareto front are numbered, and the {self._role} trial is red"
            yield Chart(title, caption, data, column.removeprefix(OBJECTIVE), self._metric, log_x=wide, height=340)

    def chart_parallel(self) -> Iterator[Chart]:
        """Chart parallel coordinates, if there are at least two trials and two parameters."""
        if len(self._rows) < 2 or len(self._parameters) < 2:
            return
        best = max(1, len(self._ranked) // 10)
        others = self._ranked[best :: 1 + len(self._ranked) // MAX_LINES]
        lines = [(row, "pale") for row in others] + [(row, "blue") for row in self._ranked[:best]]
        lines += [(row, "red") for row in self._rows if row["trial"] == self._chosen]
        axes = {name.removeprefix(CONFIG): [row[name] for row, _ in lines] for name in self._parameters}
        data = Parallel(axes | {self._metric: [row["value"] for row, _ in lines]}, [color for _, color in lines])
        title = "hyperparameters of the trials: the best 10% are blue"
        if lines[-1][1] == "red":
            title += f", and the {self._role} trial {self._chosen} is red"
        yield Chart(title, "one line per trial; drag along an axis to filter", data, height=380)

    def _chart_lengths(self) -> Iterator[Chart]:
        """Chart the number of trials by length, unless all have the same."""
        ends = Counter(f"{row['points'][-1]['epochs'] if row['points'] else 0:.4g}" for row in self._all)
        epochs = sorted(ends, key=float)
        bars = Series(epochs, [ends[end] for end in epochs], kind="bars")
        caption = f"the {self._unit} at which trials stopped"
        if len(ends) > 1:
            yield Chart("trial lengths", caption, [bars], self._unit, "trials", per_row=2, y_is_count=True)

    def _chart_parameter(self, column: str) -> Chart:
        rows = [row for row in self._rows if row[column] is not None]
        numeric, wide = classify_values([row[column] for row in rows])
        x = [row[column] if numeric else str(row[column]) for row in rows]
        dots = Series(x, [row["value"] for row in rows], kind="dots")
        caption = f"{self._metric} of each trial"
        return Chart(column.removeprefix(CONFIG), caption, [dots], log_x=wide, height=220, per_row=3)


def chart_importance(table: pa.Table) -> Iterator[Chart]:
    columns = table.to_pydict()
    bars = [
        Series(columns[column], list(range(table.num_rows)), name, color, "bars")
        for column, name, color in (("importance", "for reaching the top 10%", "blue"), ("overall", "overall", "gray"))
        if column in columns  # older runs lack "overall"
    ]
    caption, height = "how much of the variation in the metric each hyperparameter explains", 120 + 40 * table.num_rows
    yield Chart("parameter importance", caption, bars, "importance", y_ticks=columns["parameter"], height=height)


def chart_policy(table: pa.Table) -> Iterator[Chart]:
    """Chart AutoHAS's reward, and the largest probability of each decision."""
    columns = table.to_pydict()
    x, means = columns["update"], columns["reward"]
    low, high = ([mean + sign * sd for mean, sd in zip(means, columns["reward_sd"], strict=True)] for sign in (-1, 1))
    data = [build_band(x, low, high, "± standard deviation", "pale"), Series(x, means, "mean")]
    yield Chart(
        "reward",
        "score of the configurations that AutoHAS tried in each update",
        data,
        "update",
        "reward",
        per_row=2,
    )
    data = [
        Series(x, columns[name], name.removeprefix(TOP_PROBABILITY), PALETTE[index % len(PALETTE)])
        for index, name in enumerate(name for name in columns if name.startswith(TOP_PROBABILITY))
    ]
    data.append(Series(x, columns["confidence"], "whole configuration", "gray", "dashed"))
    caption = "how strongly AutoHAS prefers one value of each hyperparameter: the probability of its top choice"
    yield Chart("policy confidence", caption, data, "update", "probability", y_range=(0, 1.02), per_row=2)


def format_settings(row: dict[str, Any]) -> Iterator[str]:
    """Yield "name value" for each parameter in a row of the trial table."""
    for name, value in row.items():
        if name.startswith(CONFIG) and value is not None:
            text = f"{value:.4g}" if isinstance(value, float) else format_config_value(value)
            yield f"{name.removeprefix(CONFIG)} {text}"


def describe_trial(row: dict[str, Any]) -> str:
    return "<br>".join([f"trial {row['trial']}", *format_settings(row)])


def _split_points(points: list[dict[str, float]]) -> tuple[list[float], list[float]]:
    return [point["epochs"] for point in points], [point["value"] for point in points]
