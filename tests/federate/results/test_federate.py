"""Plots and tables of federations, for any rounds and classes."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

import pyarrow as pa
import pytest
import torch
from matplotlib.axes import Axes

from ripieno.orchestrator.engine.core.messages import Row
from ripieno.orchestrator.federate.results.charts import MAX_CELLS, chart_client_weights
from ripieno.orchestrator.federate.results.tables import MAX_BARS, draw_histogram, write_partition, write_rounds
from ripieno.orchestrator.runtime.result_files.chart_types import Heatmap

PNG = b"\x89PNG"


def table(file: Path) -> list[dict[str, object]]:
    with pa.OSFile(str(file)) as source:
        rows: list[dict[str, object]] = pa.ipc.open_file(source).read_all().to_pylist()
    return rows


@pytest.mark.parametrize(("clients", "classes"), [(1, 1), (200, 30)])
@pytest.mark.slow
def test_a_histogram_is_drawn_for_few_and_many(tmp_path: Path, classes: int, clients: int) -> None:
    histogram = torch.arange(clients * classes).view(clients, classes)
    draw_histogram(histogram, torch.arange(classes), tmp_path / "partition.png")
    assert (tmp_path / "partition.png").read_bytes().startswith(PNG)


def test_a_hundred_thousand_clients_are_drawn_by_size_as_a_hundred_bars(tmp_path: Path) -> None:
    histogram = torch.arange(200_000).view(100_000, 2)
    with patch.object(Axes, "stairs", autospec=True, side_effect=Axes.stairs) as stairs:
        draw_histogram(histogram, torch.arange(2), tmp_path / "partition.png")
    first, sizes = (call.args[1][::2] for call in stairs.call_args_list)
    assert len(first) == len(sizes) == MAX_BARS
    assert sizes == sorted(sizes)
    assert (sizes[0], sizes[-1]) == (1, 399_997)


@pytest.mark.parametrize(
    "rounds",
    [
        [],
        [Row(1, {"round": 1.0, "loss": 2.0, "loss_min": 1.0, "loss_max": 3.0})],
        [Row(n, {"round": n, "loss": 2.0, "coherence": 0.1, "gamma": 1.1, "lambda.a": 1.0}) for n in (1, 2)],
    ],
    ids=["no round", "a round of one client", "rounds of fedlaw"],
)
def test_rounds_are_plotted_with_any_metrics(tmp_path: Path, rounds: list[Row]) -> None:
    write_rounds([*rounds, Row(1, {"validation_loss": 1.0}), Row(2, {"test_loss": 1.0})], tmp_path)
    assert (tmp_path / "rounds.png").read_bytes().startswith(PNG)


def test_client_weights_are_plotted_and_get_their_own_table(tmp_path: Path) -> None:
    rounds = [Row(n, {"round": n, "gamma": 1.0, **{f"lambda.{n * 30 + c}": c / 30 for c in range(30)}}) for n in (1, 2)]
    write_rounds(rounds, tmp_path)
    assert (tmp_path / "rounds.png").read_bytes().startswith(PNG)
    rows = table(tmp_path / "lambda.arrow")
    assert (len(rows), rows[31]) == (60, {"round": 2, "client": "61", "lambda": 1 / 30})


def test_without_client_weights_their_table_is_omitted(tmp_path: Path) -> None:
    write_rounds([Row(1, {"round": 1.0})], tmp_path)
    assert not (tmp_path / "lambda.arrow").exists()


def test_a_cell_for_several_rounds_shows_the_largest_weight() -> None:
    weights = [{"round": number, "client": "a", "lambda": number / 1000} for number in range(1, 2 * MAX_CELLS + 1)]
    (chart,) = chart_client_weights(pa.Table.from_pylist(weights))
    assert isinstance(chart.data, Heatmap)
    assert chart.data.z == [[number / 1000 for number in range(2, 2 * MAX_CELLS + 1, 2)]]


def test_a_metric_missing_from_a_round_is_null(tmp_path: Path) -> None:
    write_rounds([Row(1, {"round": 1.0, "lambda.3": 0.5}), Row(2, {"round": 2.0})], tmp_path)
    assert table(tmp_path / "rounds.arrow") == [{"round": 1.0, "lambda.3": 0.5}, {"round": 2.0, "lambda.3": None}]


def test_the_weights_of_very_many_clients_get_no_columns(tmp_path: Path) -> None:
    write_rounds([Row(1, {"round": 1.0, **{f"lambda.{client}": 0.0 for client in range(1001)}})], tmp_path)
    assert table(tmp_path / "rounds.arrow") == [{"round": 1.0}]
    assert len(table(tmp_path / "lambda.arrow")) == 1001


def test_a_partition_without_classes_lists_sample_indices(tmp_path: Path) -> None:
    partition = {"indices": torch.tensor([4, 5, 0]), "sizes": torch.tensor([2, 1])}
    write_partition(partition, tmp_path / "partition.arrow")
    assert table(tmp_path / "partition.arrow") == [{"client": 0, "samples": [4, 5]}, {"client": 1, "samples": [0]}]
