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
from ripieno.trainers.standalone_predictor import SHAREGPT_ROLES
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
@pytest.mark.slow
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


def vary(cell):
    """Return the cell twice, with an integer in one row, and a float and one more key in the other."""
    if isinstance(cell, list):
        return [[item] for item in vary(cell[0])]
    return [{**cell, "amount": 20}, {**cell, "amount": 2.5, "fee": 0.5}]


@pytest.mark.parametrize(
    ("column", "cell"),
    [
        ("payment", {"from": 3, "to": 1, "value": 20}),
        ("payment", {"from": "user", "value": 20}),
        ("transfers", [{"from": "0xab", "value": "1000"}]),
        ("model", {"name": "resnet", "parameters": 25_000_000}),
        ("trial", {"name": "a", "description": "b", "parameters": {"lr": 0.1, "type": "sgd"}}),
        ("trial", {"optimizer": {"name": "sgd", "parameters": [0.1, 0.9]}}),
        ("job", {"name": "ls", "arguments": ["-l"]}),
        ("job", {"name": "load", "input_schema": "v2"}),
        ("element", {"role": "button", "content": "OK"}),
        ("ingredients", [{"role": "solvent", "content": 0.4}]),
        ("usage", {"role": "user", "tool_calls": 3}),
        ("messages", {"sent": 3, "received": 4}),
        ("messages", [{"from": 7, "value": 0.5}]),
        ("conversations", [{"minutes": 3}]),
        ("tools", [{"name": "drill", "watts": 500}]),
    ],
    ids=str,
)
def test_records_that_only_look_like_chat_are_structs(column, cell):
    """Release 5829c4c8 gave pyarrow's own result."""
    rows = [{column: value} for value in vary(cell)]
    for files in (write_lines("all.jsonl", rows), [write_lines("a.jsonl", rows), write_lines("b.jsonl", rows[1:])]):
        assert read_table(files)[:2].equals(pa.Table.from_pylist(rows))


def test_a_rare_field_of_a_payment_becomes_a_tensor():
    rows = [{"payment": {"from": number, "value": 20}} for number in range(64)]
    rows[1]["payment"] |= {"value": 2.5, "fee": 0.5}
    data = ArrowData(write_lines("a.jsonl", rows), [["payment.value", "payment.fee"]], nulls={"payment.fee": 0})
    assert data.batch_of(torch.arange(2))[0].tolist() == [[20, 0], [2.5, 0.5]]


@pytest.mark.parametrize(
    ("column", "cell"),
    [
        *(("chosen", {"from": speaker, "value": "Hi"}) for speaker in SHAREGPT_ROLES),
        ("conversations", [{"from": "Kim", "value": "Hi"}]),
        ("messages", [{"role": "user", "parts": ["Hi"]}]),
        ("dialog", [{"role": "customer", "content": "Hi"}]),
        ("reply", {"role": "Assistant", "content": [{"type": "text", "text": "Hi"}]}),
        ("request", {"body": {"messages": [{"role": "user", "content": "Hi"}]}}),
        ("answers", [{"name": "f", "arguments": {"a": 1}}]),
        ("answers", [{"name": "f", "arguments": '{"a": 1}'}]),
        ("tool_calls", [{"name": "f", "parameters": {"a": 1}}]),
        ("apis", [{"type": "function", "function": {"name": "f"}}]),
        ("apis", [{"name": "f", "input_schema": {"type": "object"}}]),
        ("apis", [{"name": "f", "parameters": {"a": {"type": "int", "description": "b"}}}]),
        ("chat_template_kwargs", {"enable_thinking": False}),
    ],
    ids=str,
)
def test_chat_stays_as_written(column, cell):
    rows = [{column: value} for value in vary(cell)]
    assert_same_json(read_table(write_lines("a.jsonl", rows)).to_pylist(), rows)


def test_tools_of_any_form_stay_as_written_beside_a_conversation():
    rows = [{"tools": tools, "messages": call(a=1)} for tools in vary([{"type": "web_search"}])]
    assert_same_json(read_table(write_lines("a.jsonl", rows)).to_pylist(), rows)
