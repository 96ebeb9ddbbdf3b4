"""Loops over tensors, their files, and the samples of clients."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

import torch

from benchmarks.scalability.loop_interface import Loop, Run
from ripieno.trainers import encode
from ripieno.trainers.data.client_partition import Dirichlet, Iid, Partition, partition
from ripieno.trainers.merging import Kept, Plan, find_mismatches, find_unusable_values, get_method, merge, open_source
from ripieno.trainers.merging.io.checkpoint_reader import INDEX

SHARDS = 8
NUMBERS = 16  # elements per tensor


def _sharded(folder: Path, tensors: int, seed: int) -> Path:
    """Write a model of small tensors in a few shards."""
    folder.mkdir()
    numbers = torch.rand(tensors, NUMBERS, generator=torch.Generator().manual_seed(seed))
    weight_map = {f"layer.{number}": f"part-{number % SHARDS}.safetensors" for number in range(tensors)}
    for file in set(weight_map.values()):
        part = {name: row for (name, shard), row in zip(weight_map.items(), numbers, strict=True) if shard == file}
        (folder / file).write_bytes(b"".join(encode(part)))
    (folder / INDEX).write_text(json.dumps({"weight_map": weight_map}))
    return folder


def _opened(size: int, folder: Path) -> Run:
    model = _sharded(folder / "model", size, 0)
    return lambda: len(open_source("model", model).headers)


def _merged(size: int, folder: Path) -> Run:
    models = [_sharded(folder / str(seed), size, seed) for seed in range(3)]

    def run() -> int:
        sources = [open_source(str(model), model) for model in models]
        assert not find_mismatches(sources)
        assert not find_unusable_values(sources, allow_unrelated=True)
        method = get_method("ties")
        merge(Plan(method, method.options({}), tuple(sources[1:]), sources[0]), Kept())
        return size

    return run


def _sources(method: str, size: int, folder: Path) -> Run:
    """Prepare a merge of sources with one matrix each."""
    random = torch.Generator().manual_seed(0)
    base = torch.rand(64, 64, generator=random)
    models = [base + 0.01 * torch.rand(64, 64, generator=random) for _ in range(size)]

    def run() -> int:
        merge_method = get_method(method)
        merge_method(base, models, merge_method.options({}))
        return size

    return run


def _clients(description: type[Iid] | type[Dirichlet], size: int, folder: Path) -> Run:
    labels = torch.arange(size * 20) % 10
    data = torch.utils.data.TensorDataset(torch.zeros(size * 20, 1), labels)
    settings: Partition = Iid(size, 7, 5) if description is Iid else Dirichlet(size, 7, 0.1, 5)
    return lambda: len(partition(settings, data))


CUT = "with more sources, fewer elements of each fit into 4 MiB, so each is read in more chunks"
CHUNKED = ("uniform", "task_arithmetic", "model_stock")

TENSORS = (
    Loop("tensors in shards, opened", _opened),
    Loop("tensors, checked and merged", _merged),
    *(
        Loop(f"sources of one tensor, {method}", partial(_sources, method), CUT if method in CHUNKED else "")
        for method in ("uniform", "task_arithmetic", "ties", "model_stock", "iso_c")
    ),
    Loop("clients of an IID partition", partial(_clients, Iid)),
    Loop("clients of a Dirichlet partition", partial(_clients, Dirichlet)),
)
