"""Charts of a federation's rounds, built from its result tables and metrics rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate
from math import ceil, nan
from typing import TYPE_CHECKING

from ripieno.orchestrator.engine.core.messages import Row
from ripieno.orchestrator.federate.results.proxy_summary import BETA, COEFFICIENTS, KEPT, TAU, list_learned_coefficients
from ripieno.orchestrator.runtime.result_files.chart_types import Chart, Heatmap, Series, build_band

if TYPE_CHECKING:
    import pyarrow as pa

MAX_CELLS, MAX_DISTRIBUTIONS = 400, 6


def chart_evaluations(rows: Sequence[Row]) -> Chart:
    """Chart a metric by round: the accuracy, or else the loss, or else the task's first one."""
    known = [name.partition("_")[2] for row in rows for name in row.metrics if name.startswith("validation_")]
    metric = next((name for name in ("accuracy", "loss", *known) if name in known), "loss")
    curves = (("validation", "validation", "blue"), ("test", "test", "red"), ("own", "personalized models", "green"))
    data = []
    for split, name, color in curves:
        column = f"{split}_{metric}"
        if points := sorted((row.step, row.metrics[column]) for row in rows if column in row.metrics):
            data.append(Series([step for step, _ in points], [value for _, value in points], name, color))
    return Chart(metric, "", data, "round")


def chart_clients(table: pa.Table) -> Iterator[Chart]:
    """Chart the columns of rounds.arrow: the clients' losses, their coherence, and the rule's coefficients."""
    columns = {name: [nan if v is None else v for v in values] for name, values in table.to_pydict().items()}
    rounds = [int(number) for number in columns.get("round", ())]
    if "loss" in columns:
        data = []
        for low, high, name, color in (("min", "max", "min to max", "pale"), ("q10", "q90", "p10 to p90", "gray")):
            spans = zip(rounds, columns.get(f"loss_{low}", ()), columns.get(f"loss_{high}", ()), strict=False)
            if known := [span for span in spans if span[1] is not nan]:
                x, bottom, top = zip(*known, strict=True)
                data.append(build_band(x, bottom, top, name, color))
        data.append(Series(rounds, columns["loss"], "mean", "red"))
        yield Chart(
            "training loss of the clients",
            "the line is the mean over each round's clients; the bands span p10 to p90, and min to max",
            data,
            "round",
            per_row=2,
        )
    for name, title, caption, neutral in (
        (
            "coherence",
            "coherence of the updates",
            "mean cosine similarity between the clients' updates; 0 means unrelated",
            0,
        ),
        (
            "gamma",
            "FedLAW's scale γ",
            "factor γ by which the aggregation rule FedLAW multiplies the averaged weights",
            1,
        ),
        (BETA, *COEFFICIENTS[BETA], 0),
        (TAU, *COEFFICIENTS[TAU], 0),
    ):
        if name in columns and (name not in COEFFICIENTS or name in list_learned_coefficients(columns)):
            reference = Series([rounds[0], rounds[-1]], [neutral] * 2, color="gray", kind="dashed")
            yield Chart(title, caption, [reference, Series(rounds, columns[name])], "round", per_row=2)
    if KEPT in columns and BETA not in columns:
        counts = [*accumulate(float(flag == 1) for flag in columns[KEPT])]
        title = f"FedLAW's weights were kept in {counts[-1]:,.0f} of {len(rounds):,} rounds"
        caption = "the count so far; the other rounds kept FedAvg's model, plain or fine-tuned"
        yield Chart(title, caption, [Series(rounds, counts)], "round", per_row=2)


def chart_client_metrics(table: pa.Table) -> Iterator[Chart]:
    """Chart the distribution over the clients of each metric in client_metrics.arrow."""
    for name in [name for name in table.column_names if name not in ("client", "samples")][:MAX_DISTRIBUTIONS]:
        if values := sorted(value for value in table[name].to_pylist() if value is not None):
            shares = Series([values[0], *values], [n / len(values) for n in range(len(values) + 1)], kind="steps")
            caption = "the fraction of the clients with at most this value on their own held-out data"
            yield Chart(f"{name} by client", caption, [shares], name, "fraction of clients", per_row=2)


def chart_client_weights(table: pa.Table) -> Iterator[Chart]:
    """Chart lambda.arrow. Above `MAX_CELLS` clients or rounds, a cell shows the maximum of several."""
    columns = table.to_pydict()
    clients = sorted(set(columns["client"]), key=lambda client: (len(client), client))
    per_row, per_column = ceil(len(clients) / MAX_CELLS), ceil(max(columns["round"]) / MAX_CELLS)
    rounds = list(range(1, max(columns["round"]) + 1, per_column))
    row_of = {client: index // per_row for index, client in enumerate(clients)}
    cells = [[nan] * len(rounds) for _ in clients[::per_row]]
    for round_, client, weight in zip(columns["round"], columns["client"], columns["lambda"], strict=True):
        row, column = cells[row_of[client]], (round_ - 1) // per_column
        row[column] = max(weight, row[column])  # this argument order replaces NaN
    heatmap = Heatmap(rounds, clients[::per_row], cells, ("pale", "blue"), (0, max(columns["lambda"])))
    caption = "weight of each client in the averaged model; blank if the client did not take part in the round"
    yield Chart("client weights λ", caption, heatmap, "round", "client", per_row=2)
