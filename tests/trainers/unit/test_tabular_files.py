"""Tabular files are parsed correctly, or rejected with the cause and the line."""

from __future__ import annotations

import csv
import gzip
import json
from pathlib import Path
from typing import Any

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.trainers import Split
from ripieno.trainers.data.raw_text_check import are_texts_unchanged
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.tabular_files import read_table
from ripieno.trainers.tasks.huggingface import HuggingFaceTask

EXPECTED = {"text": ['Grüße, "du"', "a;b", "ok"], "score": [1234.5, -0.25, 3.0], "label": [1, 0, 2]}
PLAIN = 'text,score,label\n"Grüße, ""du""",1234.5,1\na;b,-0.25,0\nok,3.0,2\n'
EUROPEAN = 'text;score;label\r\n"Grüße, ""du""";1.234,5;1\r\n"a;b";-0,25;0\r\nok;3;2\r\n'
RECORDS = [dict(zip(EXPECTED, row, strict=True)) for row in zip(*EXPECTED.values(), strict=True)]
LINES = "".join(json.dumps(record, ensure_ascii=False) + "\n" for record in RECORDS)
CODES = {"x": ["0x1F", "0x2"], "y": ["2026-03-01", "2026-03-02"], "z": ["-nan", "a"]}
FRAME = pd.DataFrame(EXPECTED, index=[7, 3, 5])

SAME_TABLE: dict[str, str | bytes] = {
    "plain.csv": PLAIN,
    "upper.CSV.GZ": gzip.compress(PLAIN.encode(), mtime=0),
    "bom.csv": PLAIN.encode("utf-8-sig"),
    "european.csv": EUROPEAN,
    "mac.csv": PLAIN.replace("\n", "\r"),
    "title.csv": f"Reviews 2026;;\r\n;;\r\n{EUROPEAN};;\r\n\r\n",
    "declared.csv": f"sep=;\r\n{EUROPEAN}",
    "spaces.csv": 'text , score, label\n "Grüße, ""du""", "1,234.5", 1\n   \na;b, −0.25, +0\nok , 3e0, 2 \n',
    "trailing.csv": PLAIN.replace("\n", ",\n"),
    "index.csv": FRAME.to_csv(),
    "pandas.tsv": FRAME.to_csv(sep="\t", decimal=",", index=False),
    "lines.jsonl": LINES,
    "lines.json": LINES.replace("\n", "\r\n \r\n").encode("utf-8-sig"),
    "lines.jsonl.gz": gzip.compress(LINES.encode(), mtime=0),
    "array.json": json.dumps(RECORDS, indent=2),
    "wrapped.json": json.dumps({"version": 1, "data": RECORDS}),
    "lists.json": json.dumps(EXPECTED),
    **{f"{orient}.json": FRAME.to_json(orient=orient) for orient in ("columns", "index", "split")},
}


def write(file: Path, content: str | bytes) -> Path:
    file.parent.mkdir(exist_ok=True)
    file.write_bytes(content.encode() if isinstance(content, str) else content)
    return file


@pytest.mark.parametrize("encoding", ["cp1252", "cp1250", "utf-16", "utf-32"])
@pytest.mark.parametrize("name", ["european.csv", "title.csv", "declared.csv", "lines.jsonl"])
def test_a_named_encoding_gives_the_same_values(tmp_path: Path, name: str, encoding: str) -> None:
    file = write(tmp_path / name, str(SAME_TABLE[name]).encode(encoding))
    assert read_table(file, encoding=encoding).equals(pa.table(EXPECTED))


@pytest.mark.parametrize(
    ("written", "named"), [("utf-8", "cp1252"), ("utf-8-sig", "cp1252"), ("utf-8-sig", "utf-8"), ("utf-8", "utf-16-le")]
)
def test_utf8_is_not_misread_in_a_named_encoding(tmp_path: Path, written: str, named: str) -> None:
    file = write(tmp_path / "a.csv", ("x,y\n1,café" + "\n" * (written == "utf-8")).encode(written))
    with pytest.raises(DataInvalid, match="utf-8-sig"):
        read_table(file, encoding=named)


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf16_whose_bytes_are_valid_utf8_needs_its_name(tmp_path: Path, encoding: str) -> None:
    file = write(tmp_path / "a.csv", "город\nКиев\n".encode(encoding))
    with pytest.raises(DataInvalid, match="encoding"):
        read_table(file)
    assert read_table(file, encoding=encoding).to_pydict() == {"город": ["Киев"]}


@pytest.mark.parametrize("encoding", ["cp1205", "base64"])
def test_an_unknown_encoding_is_named(tmp_path: Path, encoding: str) -> None:
    with pytest.raises(DataInvalid, match=encoding):
        read_table(write(tmp_path / "a.csv", PLAIN), encoding=encoding)


@pytest.mark.parametrize("name", SAME_TABLE)
def test_every_form_of_a_table_gives_the_same_values(tmp_path: Path, name: str) -> None:
    table = read_table(write(tmp_path / name, SAME_TABLE[name]))
    assert table.equals(pa.table(EXPECTED)), table


@given(
    texts=st.lists(st.text('ab é,;|\t"\n', max_size=8), min_size=1, max_size=6),
    separator=st.sampled_from(",;\t|"),
    data=st.data(),
)
def test_output_of_the_csv_module_is_read_back(
    tmp_path_factory: pytest.TempPathFactory, texts: list[str], separator: str, data: st.DataObject
) -> None:
    rows = [{"id": number, "text": text, "x": data.draw(st.floats(-1, 1))} for number, text in enumerate(texts)]
    file = tmp_path_factory.mktemp("csv") / "a.csv"
    with file.open("w", encoding="utf-8", newline="") as opened:
        writer = csv.DictWriter(opened, ["id", "text", "x"], delimiter=separator)
        writer.writeheader()
        writer.writerows(rows)
    assert read_table(file).to_pylist() == [row | {"text": str(row["text"]).strip() or None} for row in rows]


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        ("a.tsv", 'x\ty\n"so\t1\ngood"\t0\n', {"x": ['"so', 'good"'], "y": [1, 0]}),
        ("a.tsv", 'x\ty\n"so" good\t1\n', {"x": ['"so" good'], "y": [1]}),
        ("a.csv", "x,y\nNA,NA\nEU,2\n,\nAS,\n", {"x": ["NA", "EU", "AS"], "y": [None, 2, None]}),
        ("a.csv", "x;y\n1.200;0,5\n", {"x": [1200], "y": [0.5]}),
        ("a.csv", "x;y\n1.200;0.5\n", {"x": [1.2], "y": [0.5]}),
        ("a.csv", "x,y\n1.200,TRUE\n", {"x": [1.2], "y": [True]}),
        ("a.csv", "0,1,y\n5,6,a\n", {"0": [5], "1": [6], "y": ["a"]}),
        ("a.csv", f"x,y\n{'a' * 3_000_000},{10**30}\n", {"x": ["a" * 3_000_000], "y": [str(10**30)]}),
        ("a.csv", "x,y,z\n0x1F,2026-03-01,-nan\n0x2,2026-03-02,a\n", CODES),
        ("a.csv", "x,y,z\n007,+1,1E2\nNone,-0,-inf\n", {"x": [7, None], "y": [1, 0], "z": [100.0, float("-inf")]}),
        ("a.csv", 'x,y\n5" disk,say "hi"\n"a",  "b,c"\n', {"x": ['5" disk', "a"], "y": ['say "hi"', "b,c"]}),
        ("a.csv", "x,y\n1,a,,\n\u00a0\n2,b\n3,c, \n", {"x": [1, 2, 3], "y": ["a", "b", "c"]}),
        ("a.csv", "x,y\n\ufeffa,NA\nNA,NA\n", {"x": ["\ufeffa", "NA"], "y": ["NA", "NA"]}),
        ("a.csv", "x,y\n" + '"abcd\0efgh",1\n' * 99, {"x": ["abcd\0efgh"] * 99, "y": [1] * 99}),
        ("a.csv", "sep=§\nx§y\n1,5§a\n", {"x": [1.5], "y": ["a"]}),
        ("a.csv", "x,y", {"x": [], "y": []}),
        ("a.jsonl", f'{{"x": "{"a" * 3_000_000}"}}\n' * 2, {"x": ["a" * 3_000_000] * 2}),
        ("a.jsonl", '{"x": "2026-03-01"}\n{"y": 1}', {"x": ["2026-03-01", None], "y": [None, 1]}),
        ("a.jsonl", '{"x": 1}\n' * 2000 + '{"x": 0.5, "y": 1}', {"x": [1] * 2000 + [0.5], "y": [None] * 2000 + [1]}),
    ],
    ids=lambda value: str(value)[:20],
)
def test_values_keep_their_meaning(tmp_path: Path, name: str, content: str, expected: dict[str, list[Any]]) -> None:
    assert read_table(write(tmp_path / name, content)).to_pydict() == expected


@pytest.mark.parametrize(
    ("name", "content", "named"),
    [
        ("a.csv", "x,y\n1,2\n1,200,3\n4,5\n", "line 3"),
        ("a.csv", "x,y,z\n1,2,3\n1,2\n", "line 3"),
        ("a.csv", 'x,y\n1,a\n2,"b\n3,c\n', "line 3.*quote"),
        ("a.csv", 'x,y\n1,a\n2,"b"c\n', "line 3.*quote"),
        ("a.csv", "x,y\n1,a,\n2,b,c\n3,d,\n", "line 3"),
        ("a.csv", 'x,y\n1,"a\nb"\n\n,\n2,c\n0x1F,d\n', "line 7.*0x1F"),
        ("a.csv", "x;y\n1;a\n1.200;b\n", "line 3.*'1.200'"),
        ("a.csv", 'x,y\n"1,200",a\n', "line 2.*'1,200'"),
        ("a.csv", "x,y\n1,a\n#DIV/0!,b\n3,c\n", "'x'.*line 3.*#DIV/0!"),
        ("a.csv", "x,y\na,1\nb,2\nTotal,3\n", "line 4"),
        ("a.csv", "text,label\na,b\ntext,label\nc,d\n", "line 3.*header"),
        ("a.csv", "x,x\n1,2\n", "'x' twice"),
        ("a.csv", "5.1,3.5,setosa\n4.9,3.0,setosa\n", "header"),
        ("a.csv", "x,y\n1,a\n2,Привет\n".encode("cp1251"), "line 3.*UTF-8"),
        ("a.csv", "x,y\n1,é\n".encode() + "2,é\n".encode("cp1252"), "line 3.*UTF-8"),
        ("a.csv", "x,y\r1,a\r2,Łódź\r".encode("cp1250"), "line 3.*encoding"),
        ("a.csv", b"\xef\xbb\xbfx\n\xe9\n", "line 2.*encoding"),
        ("a.csv", PLAIN.encode("utf-16"), "line 1.*encoding"),
        ("a.csv", "x,y\n1,a\n".encode("utf-16-le"), "encoding"),
        ("a.jsonl", '{"x": "é"}'.encode("cp1252"), "line 1.*encoding"),
        ("a.csv", b"PK\3\4\x14\0\6\0", "not a text file"),
        ("a.csv", "", "empty"),
        ("a.csv.gz", gzip.compress(PLAIN.encode(), mtime=0)[:-20], "cannot be read"),
        ("a.jsonl", '{"x": 1}\n{"x": 2}\n{"x": 3,\n{"x": 4}\n', "line 3"),
        ("a.jsonl", '{"x": 1}\n{"x": 2}\n{"x": "b7"}\n', "'x'.*record 3.*b7"),
        ("a.json", "[1, 2]", "record 1"),
        ("a.json", "[" * 100_000, "cannot be read"),
        ("a.xlsx", b"PK\3\4\x14\0\6\0\0", r"\.csv"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_a_bad_or_ambiguous_file_is_rejected(tmp_path: Path, name: str, content: str | bytes, named: str) -> None:
    with pytest.raises(DataInvalid, match=named) as raised:
        read_table(write(tmp_path / name, content))
    assert raised.value.file == str(tmp_path / name)


def test_a_quoted_line_break_survives_the_end_of_a_block(tmp_path: Path) -> None:
    for shift in range(3):  # one of these puts a CR at the end of a block
        texts = ["a" * (1 + shift) + "\r\na" * 1_000] + ["a" + "\r\na" * 1_000] * 400
        file = write(tmp_path / "a.csv", "x,y\n" + "".join(f'"{text}",12\n' for text in texts))
        assert read_table(file)["x"].to_pylist() == texts


@pytest.mark.parametrize(
    ("usual", "last", "expected"),
    [
        ("7", "0.5", [7.0, 0.5]),
        ("7", "0,5", [7.0, 0.5]),
        ("7", " n/a ", [7, None]),
        ("7", str(2**63), ["7", str(2**63)]),
        ("1.200", "0,5", [1200.0, 0.5]),
        ("1.200", "0.5", [1.2, 0.5]),
        ("", "true", [None, True]),
        ("true", "maybe", ["true", "maybe"]),
        ("7", "0x1F", None),
        ("0.5", "-nan", None),
        ("0.5", "0,5", None),
    ],
)
def test_the_last_row_of_a_long_file_decides_the_type(tmp_path: Path, usual: str, last: str, expected: Any) -> None:
    file = write(tmp_path / "a.csv", "x;y\n" + f"{usual};{'a' * 200}\n" * 12_000 + f"{last};b\n")
    if expected is None:
        with pytest.raises(DataInvalid, match="line 12002"):
            read_table(file)
    else:
        values = read_table(file)["x"].to_pylist()
        assert repr([values[0], values[-1]]) == repr(expected)


@pytest.mark.parametrize(
    ("name", "content"),
    [("a.csv", "id,y\n1,0\n2,1\nb7,0\n"), ("a.jsonl", '{"id": 1, "y": 0}\n{"id": 2, "y": 1}\n{"id": "b7", "y": 0}')],
)
def test_a_mixed_column_can_be_skipped_or_read_as_strings(tmp_path: Path, name: str, content: str) -> None:
    file = write(tmp_path / name, content)
    assert read_table(file, ["y"]).to_pydict() == {"y": [0, 1, 0]}
    assert read_table(file, strings=["id"]).to_pydict() == {"id": ["1", "2", "b7"], "y": [0, 1, 0]}
    with pytest.raises(DataInvalid, match="'ids'"):
        read_table(file, ["y"], strings=["ids"])


def test_a_partitioned_folder_equals_what_pyarrow_reads(tmp_path: Path) -> None:
    FRAME.assign(site=["a/b", "c", "c"], year=[2025, 2026, 2025]).to_parquet(tmp_path, partition_cols=["site", "year"])
    assert read_table(tmp_path).to_pylist() == pq.read_table(tmp_path).drop_columns("__index_level_0__").to_pylist()


def test_a_pandas_index_is_a_column_only_by_name(tmp_path: Path) -> None:
    FRAME.rename_axis("id").to_parquet(tmp_path / "a.parquet")
    assert read_table(tmp_path).to_pydict() == EXPECTED
    assert read_table(tmp_path, ["id"]).to_pydict() == {"id": [7, 3, 5]}


@pytest.mark.parametrize(
    "names",
    [
        ("train-0.csv", "test-0.csv"),
        ("split=train/0.csv", "split=validation/0.csv"),
        ("trainset.csv", "testset.csv"),
        ("irisTrainData.csv", "irisTestData.csv"),
    ],
)
def test_splits_are_joined_only_from_a_list(tmp_path: Path, names: tuple[str, ...]) -> None:
    files = [write(tmp_path / name, PLAIN) for name in names]
    for path in (tmp_path, tmp_path / "**" / "*.csv"):
        with pytest.raises(DataInvalid, match="several splits"):
            read_table(path)
    assert (len(read_table(files)), len(read_table(files[0]))) == (6, 3)


def test_metadata_files_beside_the_data_are_not_read(tmp_path: Path) -> None:
    FRAME.to_parquet(tmp_path / "a.parquet")
    for name in ("metadata.json", "labels.csv", "._a.parquet"):
        write(tmp_path / name, "{}")
    assert read_table(tmp_path).to_pydict() == EXPECTED


@pytest.mark.parametrize(("prepare", "is_unchanged"), [(str, True), (str.upper, False)])
def test_a_tasks_texts_are_compared_in_its_encoding(tmp_path: Path, prepare: Any, is_unchanged: bool) -> None:
    file = write(tmp_path / "a.csv", "text,label\ncafé,0\nthé,1\n".encode("cp1252"))

    class Reviews(HuggingFaceTask):
        tokenizer = None

        def data(self, split: Split) -> Any:
            return [{"text": prepare(row["text"])} for row in read_table(file, encoding="cp1252").to_pylist()]

    assert are_texts_unchanged(Reviews(), Split.TRAIN, ["text"]) is is_unchanged
