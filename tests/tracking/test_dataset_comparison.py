"""Digests tell data apart, say when they are sampled, and name the files that differ."""

import hashlib
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from mlflow.entities import Dataset, DatasetInput
from PIL import Image
from torch.utils.data import Subset, TensorDataset

from ripieno.data import read_table
from ripieno.orchestrator.runtime.workers.file_digests import hash_files
from ripieno.orchestrator.tracking.dataset_comparison import compare_datasets
from ripieno.orchestrator.tracking.dataset_description import profile_samples
from ripieno.orchestrator.tracking.dataset_record import DatasetRecord, add_files
from ripieno.trainers import Split
from tests.support.user_projects import write_files


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make_task(load):
    return SimpleNamespace(data=lambda split: load())


def record(load):
    profile, names = profile_samples(make_task(load), Split.TRAIN, 7)
    return DatasetRecord("a:A", "train", 7, 0, add_files(profile, hash_files(names))).to_input({})


def compare(recorded, load):
    (sentence,) = compare_datasets([recorded], make_task(load))
    return sentence


@pytest.mark.parametrize(
    "wrap",
    [
        lambda x: TensorDataset(torch.tensor(x).bfloat16()),
        lambda x: Subset(TensorDataset(torch.tensor(x)), range(300)),
        lambda x: [{"x": row} for row in x],
        lambda x: [Image.fromarray(row) for row in x],
        lambda x: [SimpleNamespace(x=torch.tensor(row).to_sparse()) for row in x],
    ],
)
def test_one_changed_element_changes_the_digest(wrap):
    values = np.zeros((320, 40, 40), np.uint8)
    before = record(lambda: wrap(values))
    assert "are the same" in compare(before, lambda: wrap(values.copy()))
    values[277, 20, 20] = 1
    assert record(lambda: wrap(values)).dataset.digest != before.dataset.digest
    assert "differ" in compare(before, lambda: wrap(values))


def test_random_data_are_drawn_with_the_seed_of_the_run():
    assert "are the same" in compare(record(lambda: torch.randn(9, 2)), lambda: torch.randn(9, 2))


@pytest.mark.parametrize("load", [lambda: read_table("a.csv").to_pylist(), lambda: Path("a.csv").read_text().split()])
def test_changed_and_missing_files_are_named(load):
    Path("a.csv").write_text("x,y\n1,2\n")
    before = record(load)
    assert hashlib.sha256(b"x,y\n1,2\n").hexdigest() in before.dataset.profile
    Path("a.csv").write_text("x,y\n1,33\n")
    assert "a.csv has changed" in compare(before, load)
    Path("a.csv").unlink()
    assert "a.csv is missing" in compare(before, load)


def test_fifty_gigabytes_are_sampled_and_say_so():
    def load():
        return np.memmap("big.bin", mode="r").reshape(-1, 1024)

    with Path("big.bin").open("wb", buffering=0) as file:
        file.truncate(50 << 30)
        before = record(load)
        assert before.dataset.digest.startswith("sampled-")
        assert '"sha256"' not in before.dataset.profile
        assert "in a sample" in compare(before, load)
        file.seek((50 << 30) - 1)
        file.write(b"1")
    assert "big.bin has changed" in compare(before, load)
    Path("big.bin").unlink()


def test_hidden_files_are_not_recorded():
    Path(".keys.json").write_text("1")
    assert "keys" not in record(lambda: [Path(".keys.json").read_text()]).dataset.profile


@pytest.mark.parametrize(("name", "profile"), [("A.train", '{"num_rows": 1}'), ("A.train", None), ("own", "{}")])
def test_other_records_are_not_called_the_same(name, profile):
    assert "cannot be compared" in compare(DatasetInput(Dataset(name, "0", "code", "{}", profile=profile)), lambda: [1])


def test_a_runs_records_are_not_data_but_its_results_are():
    names = ["spec.json", "journal/segment-000001.log.gz", "code/1.ripieno-sources/a.zip", "results/rows.csv"]
    run = write_files(Path("runs/first"), dict.fromkeys(names, "1"))
    task = make_task(lambda: [(run / name).read_text() for name in names])
    assert profile_samples(task, Split.TRAIN, 0)[1] == {"runs/first/results/rows.csv"}
