"""Token windows match the files, across documents and record batches."""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from ripieno.trainers.data import Tokens
from ripieno.trainers.data.batch_collation import load_batch
from ripieno.trainers.errors import DataInvalid

documents = st.lists(st.lists(st.integers(0, 60_000), max_size=9), min_size=1, max_size=12)


@settings(deadline=None, max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(shards=st.lists(documents, min_size=1, max_size=3), window=st.integers(1, 7), rows=st.integers(1, 5))
def test_windows_cover_the_concatenated_documents(tmp_path: Path, shards: list[Any], window: int, rows: int) -> None:
    for number in range(3):
        table = pa.table({"text": pa.array(shards[number] if number < len(shards) else [], pa.list_(pa.uint16()))})
        with pa.OSFile(str(tmp_path / f"{number}.arrow"), "wb") as sink, pa.ipc.new_file(sink, table.schema) as writer:
            writer.write_table(table, max_chunksize=rows)
    text = torch.tensor([token for shard in shards for document in shard for token in document], dtype=torch.int64)
    if len(text) <= window:
        with pytest.raises(DataInvalid, match="holds fewer than"):
            Tokens(tmp_path, window, "text")
        return
    data = pickle.loads(pickle.dumps(Tokens(tmp_path, window, "text")))
    assert len(data) == (len(text) - 1) // window
    seen, following = load_batch(data, torch.arange(len(data)))
    assert torch.equal(seen.flatten(), text[: seen.numel()])
    assert torch.equal(following.flatten(), text[1 : 1 + seen.numel()])
    assert torch.equal(data[-1][1], following[-1])


def test_tokens_may_be_a_column_of_parquet(tmp_path: Path) -> None:
    pq.write_table(pa.table({"input_ids": list(range(11)), "name": ["a"] * 11}), tmp_path / "one.parquet")
    data = Tokens(tmp_path / "one.parquet", 5, cache=tmp_path)
    assert [part.tolist() for part in data[1]] == [[5, 6, 7, 8, 9], [6, 7, 8, 9, 10]]
    with pytest.raises(IndexError):
        data[2]
    with pytest.raises(DataInvalid, match="column 'name' is string"):
        Tokens(tmp_path / "one.parquet", 5, "name", tmp_path)
    with pytest.raises(DataInvalid, match="has no column 'nam'; did you mean 'name'"):
        Tokens(tmp_path / "one.parquet", 5, "nam", tmp_path)
