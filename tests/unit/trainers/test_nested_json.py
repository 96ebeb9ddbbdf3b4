"""Nested values of JSON files: chat columns stay as written, and records stay Arrow structs."""

import json
import pickle
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch

from ripieno.data import ArrowData, read_table
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.tabular_files.json_reader import CHUNK_RECORDS


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))


def write_lines(name, rows):
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    return name


def call(**arguments):
    return [{"role": "assistant", "tool_calls": [{"name": "f", "arguments": arguments}]}]


def assert_same_json(found, expected):
    assert json.dumps(found) == json.dumps(expected)  # unlike ==, this tells 1 from 1.0, and compares key order


@pytest.mark.parametrize("column", ["messages", "chosen"])
@pytest.mark.parametrize("late", [call(a=1.5, b=2), call(b=2, a=1), call(a=None, b=2), call(a=2**70), call(), "text"])
def test_a_late_row_or_another_file_does_not_change_earlier_rows(column, late):
    first = [{column: call(a=1, b=2)}] * CHUNK_RECORDS
    rows = [*first, {column: late}]
    for files in (write_lines("all.jsonl", rows), [write_lines("a.jsonl", first), write_lines("b.jsonl", rows[-1:])]):
        assert_same_json(read_table(files).to_pylist(), rows)
        assert_same_json(read_table(files).to_pandas()[column].tolist(), [row[column] for row in rows])
        data = pickle.loads(pickle.dumps(ArrowData(files)))
        assert_same_json([data[0][0], data[-1][0]], [first[0][column], late])
        assert_same_json(data.column(column)[-1], late)


@pytest.mark.parametrize("wrap", [call, dict], ids=["tool calls", "other objects"])
def test_memory_is_linear_if_every_row_has_its_own_keys(wrap):
    rows = [{"cell": wrap(**{f"a{number}": number, f"b{number}": "x"})} for number in range(1500)]
    table = read_table(write_lines("a.jsonl", rows))
    assert table.nbytes < 2 * Path("a.jsonl").stat().st_size
    assert_same_json(table.to_pylist(), rows)


def test_records_are_structs_whose_fields_become_tensors():
    rows = [{"at": {"x": 1, "y": [1, 2.5]}, "boxes": [{"w": 1}]}, {"at": {"y": [3, 4], "x": 0.5}, "boxes": [{"h": 2}]}]
    table = read_table(write_lines("a.jsonl", rows))
    assert table["at"].type == pa.struct({"x": pa.float64(), "y": pa.list_(pa.float64())})
    assert table["boxes"].to_pylist() == [[{"w": 1, "h": None}], [{"w": None, "h": 2}]]
    (features,) = ArrowData("a.jsonl", [["at.x", "at.y"]]).batch_of(torch.arange(2))
    assert features.tolist() == [[1, 1, 2.5], [0.5, 3, 4]]


def test_uniform_conversations_are_structs():
    rows = [{"messages": [{"role": "user", "content": text}]} for text in "ab"]
    files = [write_lines("a.jsonl", rows), write_lines("b.jsonl", rows)]
    assert read_table(files)["messages"].type == pa.list_(pa.struct({"role": pa.string(), "content": pa.string()}))


def test_the_fields_of_objects_without_a_common_type_can_be_selected():
    rows = [{"meta": {"id": 7, "size": {"w": 2, "unit": 1}}}, {"meta": {"size": {"unit": "cm", "w": 2.5}, "id": "a"}}]
    assert_same_json(read_table(write_lines("a.jsonl", rows)).to_pylist(), rows)
    assert ArrowData("a.jsonl", ["meta.size.w"]).batch_of(torch.arange(2))[0].tolist() == [2, 2.5]
    with pytest.raises(DataInvalid, match="'height'"):
        read_table("a.jsonl", ["meta.height"])


def test_missing_cells_are_filled_or_dropped():
    tools = [[{"name": "f", "parameters": {}}], None]
    write_lines("a.jsonl", [{"tools": cell} for cell in tools])
    assert list(ArrowData("a.jsonl", nulls={"tools": []}).column("tools")) == [tools[0], []]
    assert len(ArrowData("a.jsonl", nulls="drop")) == 1
    with pytest.raises(DataInvalid, match=r"'tools'.*row 2"):
        ArrowData("a.jsonl")


def test_a_parquet_file_joins_a_json_file_without_its_added_nulls():
    rows = [{"messages": call(a=1)}, {"messages": call(b="x")}]
    pq.write_table(pa.Table.from_pylist(rows), "a.parquet")
    assert read_table(["a.parquet", write_lines("b.jsonl", rows)]).to_pylist() == rows * 2
