"""Predictions as CSV and JSON Lines."""

import csv
import json
from datetime import date
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch

from ripieno.orchestrator.cli.predict_command import require_new_file
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.merge.predict.text_output import write_as_text
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.trainers.tabular_files.csv_reader import Verbatim, read_delimited
from tests.support.digits_runs import StopAfter, open_inline_pool
from tests.support.model_routes import STILL, predict, run
from tests.support.predict_tasks import write_table

pytestmark = pytest.mark.integration


TASK = "tests.support.predict_tasks:Table"


@pytest.fixture
def trained(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    write_table("own.csv", 20)
    return run(TASK, train=STILL)


def read_csv(file):
    with Path(file).open(newline="", encoding="utf-8") as opened:
        return list(csv.DictReader(opened))


def read_lines(file):
    return [json.loads(line) for line in Path(file).read_bytes().splitlines()]


def test_csv_cells_are_copied_as_written_also_after_a_resume(trained):
    cells = ["00123", "20", "2.50", "1e5", "NA", ' a, "b"\nc ', "Zürich", "TRUE", ""]
    with Path("new.csv").open("w", newline="", encoding="utf-8") as file:
        rows = [(cell, ("20", "2.5")[number % 2], number, 1) for number, cell in enumerate(cells * 3)]
        csv.writer(file).writerows([("note", "price", "a", "b"), *rows])
    section = {"workers": 1, "start": f"run:{trained.run}", "files": "new.csv", "format": "csv", "part_size": 2}
    spec = check({"task": TASK, "tracking": {"enabled": False}, "predict": section})
    stop = StopAfter(5)
    cut = start(spec, open_pool=open_inline_pool, stop=stop, observers=[stop])
    assert cut.outcome == "interrupted"
    assert resume(cut.folder, open_pool=open_inline_pool).outcome == "done"
    found = read_csv(cut.folder / "results/predictions.csv")
    assert [(row["note"], row["price"]) for row in found] == [row[:2] for row in rows]
    expected = predict(TASK, trained, files="new.csv")
    assert [list(row) for row in found] == [list(expected)] * len(rows)
    assert [row["prediction"] for row in found] == list(expected.prediction)
    probabilities = torch.tensor([json.loads(row["probabilities"]) for row in found])
    torch.testing.assert_close(probabilities, torch.tensor([list(row) for row in expected.probabilities]))
    assert replay(cut.folder).same


@pytest.mark.parametrize("escapes", [True, pytest.param(False, marks=pytest.mark.soak)])
def test_formulas_are_escaped_and_counted_but_numbers_and_spaces_are_kept(trained, escapes):
    formulas = ["=1+1", "+A1", "-1+2", "@SUM(A1)", " =1", "\t=1"]
    others = ["-5", "+1.5e-3", "-1.234,5", "-inf", "-", "a=b", "'=1", "  indented"]
    with Path("new.csv").open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([("a", "=note", "b"), *((1, cell, 2) for cell in formulas + others)])
    section = {"workers": 1, "start": f"run:{trained.run}", "files": "new.csv", "format": "csv"}
    outcome = run(TASK, predict=section | {"escape_formulas": escapes})
    mark = "'" * escapes
    found = [row[f"{mark}=note"] for row in read_csv(outcome.folder / "results/predictions.csv")]
    assert found == [mark + cell for cell in formulas] + others
    assert int(dict(outcome.rows).get("escaped", "0").split()[0]) == (len(formulas) + 1) * escapes
    assert pq.read_table(outcome.folder / "results/predictions.parquet")["=note"].to_pylist() == formulas + others


@pytest.mark.parametrize(("header", "expected"), [("a,b,c", "  z "), ("a, b, c", "z ")])
def test_leading_spaces_are_kept_unless_they_belong_to_the_separator(tmp_path, header, expected):
    (tmp_path / "new.csv").write_text(f'{header}\n\nx, "y,""\r\n",  z \n')
    table = read_delimited(tmp_path / "new.csv", Verbatim("abc")).table
    assert table.to_pylist() == [{"a": "x", "b": 'y,"\r\n', "c": expected}]


def test_json_cells_are_copied_as_written(trained):
    cells = [20, 2.5, "007", 2**70, None, True, {"b": None, "a": 1}, {"a": 1.0}, [], "é"]
    rows = [{"a": 1, "b": 2, "cell": cell, "price": (20, 2.5)[number % 2]} for number, cell in enumerate(cells)]
    Path("new.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    section = {"workers": 1, "start": f"run:{trained.run}", "files": "new.jsonl", "part_size": 3}
    found = read_lines(run(TASK, predict=section | {"format": "jsonl"}).folder / "results/predictions.jsonl")
    for name in ("cell", "price"):
        assert json.dumps([row[name] for row in found]) == json.dumps([row[name] for row in rows])
    found = read_csv(run(TASK, predict=section | {"format": "csv"}).folder / "results/predictions.csv")
    expected = ["20", "2.5", "007", str(2**70), "", "true", '{"b": null, "a": 1}', '{"a": 1.0}', "[]", "é"]
    assert [row["cell"] for row in found] == expected


def test_types_that_json_lacks_become_text_or_null(tmp_path):
    columns = {
        "scores": pa.array([[0.1, float("nan")]], pa.list_(pa.float32())),
        "day": [date(2024, 2, 29)],
        "raw": [b"\xff"],
        "price": [Decimal("1.10")],
        "span": [{"start": 1}],
    }
    pq.write_table(pa.table(columns), tmp_path / "table")
    write_as_text(tmp_path / "table", "jsonl", tmp_path / "lines")
    expected = {"scores": [0.1, None], "day": "2024-02-29", "raw": "/w==", "price": "1.10", "span": {"start": 1}}
    assert read_lines(tmp_path / "lines") == [expected]


@pytest.mark.parametrize("name", ["out.tsv", "out.json", "out.csv.gz"])
def test_a_file_name_of_another_format_is_refused(tmp_path, name):
    with pytest.raises(BadInput, match=rf"{name}.*\.jsonl"):
        require_new_file(tmp_path / name)
