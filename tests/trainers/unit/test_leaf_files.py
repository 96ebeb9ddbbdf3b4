"""LEAF's JSON files load as one row per sample, with the user as the client."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from ripieno.data import ArrowData
from ripieno.trainers.data.client_partition import read_clients
from ripieno.trainers.errors import DataInvalid


def write(file: Path, samples: dict[str, tuple[list[Any], list[Any]]], **changes: Any) -> Path:
    data = {user: {"x": x, "y": y} for user, (x, y) in samples.items()}
    counts = [len(x) for x, _ in samples.values()]
    file.parent.mkdir(exist_ok=True)
    file.write_text(json.dumps({"users": list(data), "num_samples": counts, "user_data": data, **changes}))
    return file


def read(path: Path, **options: Any) -> ArrowData:
    return ArrowData(path, columns=("x", "y"), clients="users", cache=path.parent / "cache", **options)


def test_users_may_be_empty_or_spread_over_files(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    write(tmp_path / "train/all_data_0_train_9.json", {"nobody": ([], [])})
    write(tmp_path / "train/all_data_1_train_9.json", {"b": ([[0.1, 1]], [3]), "c": ([], []), "a": ([[0, 0.2]], [4])})
    write(tmp_path / "train/all_data_2_train_9.json", {"b": ([[0.3, 0.4]], [5])})
    write(tmp_path / "test/all_data_0_test_9.json", {"a": ([[0.5, 0.6]], [6])})
    data = read(tmp_path / "train")
    expected = torch.tensor([[0.1, 1], [0, 0.2], [0.3, 0.4]]), torch.tensor([3, 4, 5])
    torch.testing.assert_close(data.batch_of(torch.arange(3)), expected, rtol=0, atol=0)
    assert read_clients(data)[1].tolist() == [1, 0, 1]
    assert "'nobody'" in caplog.text
    assert read(tmp_path / "test").labels.tolist() == [6]


def test_shakespeare_has_strings_and_hierarchies(tmp_path: Path) -> None:
    samples = {"LEAR": (["to b", "o be"], ["e", " "]), "PUCK": (["if w"], ["e"])}
    data = read(write(tmp_path / "a.json", samples, hierarchies=["Lear", "Dream"]), classes=" e")
    assert [data[row] for row in range(3)] == [("to b", 1), ("o be", 0), ("if w", 1)]
    assert data.column("hierarchies").tolist() == ["Lear", "Lear", "Dream"]


def test_sent140_has_lists_of_strings(tmp_path: Path) -> None:
    tweet = ["146", "Mon Apr 06 22:19:45 PDT 2009", "NO_QUERY", "ann", "good day"]
    assert read(write(tmp_path / "a.json", {"ann": ([tweet], [1])}))[0] == (tweet, 1)


def test_users_may_be_numbers_and_classes_floats(tmp_path: Path) -> None:
    data = read(write(tmp_path / "a.json", {"7": ([[0.5]], [2.0])}, users=[7]), classes=range(3))
    torch.testing.assert_close(data.labels, torch.tensor([2]))


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"num_samples": [3]}, "'ann'.*3 in `num_samples`"),
        ({"user_data": {"ann": {"x": [1, 2], "y": [0]}}}, "'ann'.*1 in `y`"),
        ({"user_data": {"ann": {"x": [1, 2]}}}, "'ann'"),
        ({"user_data": {}}, "'ann'"),
        ({"users": []}, "'ann'"),
        ({"users": ["ann", "ann"]}, "'ann'"),
        ({"num_samples": 2}, "num_samples"),
        ({"hierarchies": ["a", "b"]}, "hierarchies"),
    ],
)
def test_inconsistencies_name_the_file_and_the_cause(tmp_path: Path, changes: dict[str, Any], named: str) -> None:
    with pytest.raises(DataInvalid, match=rf"bad\.json.*{named}"):
        read(write(tmp_path / "bad.json", {"ann": ([1, 2], [0, 1])}, **changes))
