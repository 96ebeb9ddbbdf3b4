"""Sharded datasets: indexing, one read per shard and epoch, and their use with DP-SGD and several ranks."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import Dataset, Subset, TensorDataset

from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import SpecInvalid
from ripieno.trainers import Context, Split, Task, run_kind
from ripieno.trainers.data import Shards, sequential_sample_cache
from ripieno.trainers.errors import ClientTooSmall, DataInvalid
from tests.support.digits_runs import StopAfter, digits_spec, open_inline_pool

SIZES = [5, 1, 7, 4]


class ReadRecorder:
    """Records the order in which its parts are read."""

    def __init__(self) -> None:
        self.read: list[int] = []

    def stream(self, part: int) -> Iterator[int]:
        self.read.append(part)
        yield from range(100 * part, 100 * part + 50)

    def tensors(self, part: int) -> Dataset[Any]:
        self.read.append(part)
        return TensorDataset(torch.arange(100 * part, 100 * part + 50))


def test_samples_are_the_concatenation_of_all_parts() -> None:
    shards = Shards(range(4), ReadRecorder().stream, SIZES, truncate=True)
    expected = [100 * part + number for part, size in enumerate(SIZES) for number in range(size)]
    assert [shards[index] for index in range(len(shards))] == expected
    assert shards[-1] == expected[-1]
    in_tensors = Shards(range(4), ReadRecorder().tensors, SIZES, truncate=True)
    assert [int(in_tensors[index][0]) for index in range(len(shards))] == expected
    with pytest.raises(IndexError):
        shards[len(shards)]


def test_an_epoch_has_every_sample_once_and_reads_every_part_once() -> None:
    noted = ReadRecorder()
    shards = Shards(range(4), noted.stream, SIZES, truncate=True)
    torch.manual_seed(1)
    order = shards.shuffled(torch.arange(len(shards)))
    assert sorted(order.tolist()) == list(range(len(shards)))
    assert order.tolist() != list(range(len(shards)))
    for index in order.tolist():
        shards[index]
    assert sorted(noted.read) == [0, 1, 2, 3]
    assert noted.read != [0, 1, 2, 3]
    before = noted.read[-2:]
    shards[int(order[-1])]
    shards[int(order[len(order) - SIZES[before[1]] - 1])]  # as for a requeued block
    assert noted.read[-2:] == before


@pytest.mark.parametrize("kind", ["stream", "tensors"])
def test_a_shard_that_is_too_long_is_named(kind: str) -> None:
    shards = Shards(range(2), getattr(ReadRecorder(), kind), [50, 49])
    shards[49]
    with pytest.raises(DataInvalid, match=r"part 1 .*more than 49 .*truncate"):
        shards[50]


def test_a_truncated_shard_is_named() -> None:
    shards = Shards(["a.jsonl", "b.jsonl"], lambda _: iter(range(7)), 8)
    with pytest.raises(DataInvalid, match=r"part 1 \(b\.jsonl\).* 7 .* 8"):
        shards[8]
    with pytest.raises(DataInvalid, match="2 parts"):
        Shards([0, 1], iter, [3])


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # WebDataset leaves its file to the garbage collector
@pytest.mark.parametrize("splitter", ["single_node_only", "split_by_node"])
def test_every_rank_reads_the_whole_of_a_webdataset_shard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, splitter: str
) -> None:
    webdataset = pytest.importorskip("webdataset")
    with webdataset.TarWriter(str(tmp_path / "0.tar")) as tar:
        for number in range(4):
            tar.write({"__key__": str(number), "cls": number})
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    read = partial(webdataset.WebDataset, shardshuffle=False, nodesplitter=getattr(webdataset, splitter))
    shards = Shards([str(tmp_path / "0.tar")], read, 4)
    assert [int(shards[index]["cls"]) for index in range(4)] == [0, 1, 2, 3]
    assert (os.environ["RANK"], os.environ["WORLD_SIZE"]) == ("1", "2")


@pytest.mark.parametrize("memory_bytes", [1, 1 << 20])
def test_spooled_samples_equal_the_originals_after_one_read_per_shard(
    monkeypatch: pytest.MonkeyPatch, memory_bytes: int
) -> None:
    monkeypatch.setattr(sequential_sample_cache, "MEMORY_BYTES", memory_bytes)
    noted, order = ReadRecorder(), torch.randperm(200, generator=torch.Generator().manual_seed(0))
    with sequential_sample_cache.open_random_access(
        Subset(Shards(range(4), noted.tensors, 50), order.tolist()), order[:90]
    ) as dataset:
        samples = [dataset[index][0] for index in order[:90].tolist()]
    assert [int(sample) for sample in samples] == [100 * (at // 50) + at % 50 for at in order[order[:90]].tolist()]
    assert {sample.untyped_storage().nbytes() for sample in samples} == {8}
    assert noted.read == [0, 1, 2, 3]


class Streamed(Task):
    def __init__(self) -> None:
        self.noted = ReadRecorder()

    def model(self) -> nn.Module:
        return nn.Linear(1, 2)

    def data(self, split: Split) -> Dataset[Any]:
        return Shards(range(6), lambda part: ((torch.ones(1), at % 2) for at in self.noted.stream(part)), 10, True)


class Ordered(Streamed):
    def order(self, data: Dataset[Any], samples: torch.Tensor) -> torch.Tensor:
        return samples.flip(0)


PRIVATE = {"epochs": 2, "batch_size": 10, "privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0}}


def train_site(task: Task) -> Mapping[str, float]:
    context = Context(task, 0)
    params: Any = {"client": "a", "simulated": None, "optimizer": {"name": "sgd", "lr": 0.1}, "model": {}, **PRIVATE}
    return run_kind("local_update", {"weights": context.new_model({}).weights()}, params, context)[1]


def test_dp_sgd_reads_each_shard_once_per_epoch() -> None:
    assert train_site(task := Streamed())["steps"] == 12
    assert task.noted.read == 2 * list(range(6))


def test_dp_sgd_rejects_a_custom_order_before_the_run_and_on_a_site() -> None:
    with pytest.raises(SpecInvalid, match=r"federate\.local\.privacy.*Ordered\.order"):
        check(
            {
                "task": f"{__name__}:Ordered",
                "federate": {"workers": 1, "clients": 2, "aggregation": "fedavg", "local": PRIVATE},
            }
        )
    with pytest.raises(ClientTooSmall, match=r"local\.privacy.*order"):
        train_site(Ordered())


@pytest.mark.slow
def test_a_streamed_run_equals_an_in_memory_one_even_after_a_resume(tmp_path: Path) -> None:
    streamed, in_memory = (
        digits_spec(tmp_path, epochs=1.5).model_copy(update={"task": f"tests.support.sharded_task:{task}"})
        for task in ("Digits", "InMemory")
    )
    whole = start(in_memory, open_pool=open_inline_pool)
    stop = StopAfter(12)
    stopped = start(streamed, open_pool=open_inline_pool, observers=[stop], stop=stop, name="stopped")
    assert stopped.outcome == "interrupted"
    resumed = resume(stopped.folder, open_pool=open_inline_pool)
    assert (resumed.outcome, resumed.weights_sha256) == ("done", whole.weights_sha256)
