"""Streaming merges: equal results in memory and on disk, within the predicted peak memory."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import ClassVar

import pytest
import safetensors.torch
import torch
from torch import Tensor

from ripieno.trainers import encode, fingerprint
from ripieno.trainers.merging import (
    METHODS,
    InMemory,
    Kept,
    Plan,
    describe_bytes,
    get_method,
    merge,
    merge_to_folder,
    open_source,
)
from ripieno.trainers.merging.errors import OptionInvalid, SourceNonFinite
from ripieno.trainers.merging.io.checkpoint_reader import INDEX
from ripieno.trainers.merging.io.shard_writer import MANIFEST

MIB = 1 << 20
ROOT = Path(__file__).parents[3]


def model(seed: int) -> dict[str, Tensor]:
    generator = torch.Generator().manual_seed(seed)
    start = torch.Generator().manual_seed(9)
    shapes = {"z": (8, 4), "a": (16, 8), "bias": (5,)}
    tensors = {name: torch.randn(shape, generator=start) for name, shape in shapes.items()}
    tensors = {name: tensor + 0.1 * torch.randn(tensor.shape, generator=generator) for name, tensor in tensors.items()}
    others = {"steps": torch.tensor(seed), "bn.running_var": torch.ones(3), "empty": torch.empty(0, 4)}
    return {**tensors, "half": tensors["a"].bfloat16(), **others}


def plan_of(method: str, folder: Path, count: int = 2) -> Plan:
    paths = [folder / f"{number}.safetensors" for number in range(count + 1)]
    for seed, path in enumerate(paths):
        path.write_bytes(b"".join(encode(model(seed))))
    base, *sources = [open_source(path.stem, path) for path in paths]
    chosen = get_method(method)
    return Plan(chosen, chosen.options({}), tuple(sources), base if chosen.needs_base else None)


def test_an_option_varies_with_depth() -> None:
    base, one = (InMemory(str(seed), {name: torch.full((2,), float(seed)) for name in "abcde"}) for seed in (0, 1))
    method, kept = METHODS["task_arithmetic"], Kept()
    merge(Plan(method, method.options({"alpha": {"along": [0, 1, 0.5]}}), (one,), base), kept)
    assert [float(tensor[0]) for tensor in kept.tensors.values()] == [0, 0.5, 1, 0.75, 0.5]


def test_an_option_by_tensor_name_uses_the_longest_matching_pattern() -> None:
    names = ("embed", "0.norm", "0.attention", "1.norm", "1.attention")
    base, one = (InMemory(str(seed), {name: torch.full((2,), float(seed)) for name in names}) for seed in (0, 1))
    method, kept = METHODS["task_arithmetic"], Kept()
    patterns = {"*norm": {"along": [0, 1]}, "1.*": 2, "*attention": 0.5}
    merge(Plan(method, method.options({"alpha": {"match": patterns}}), (one,), base), kept)
    assert [float(tensor[0]) for tensor in kept.tensors.values()] == pytest.approx([0.3, 0.25, 0.5, 0.75, 0.5])
    unfitting = method.options({"alpha": {"match": {"*nrom": 1}}})
    with pytest.raises(OptionInvalid, match=r"'\*nrom'"):
        merge(Plan(method, unfitting, (one,), base), Kept())


@pytest.mark.parametrize("method", sorted(METHODS))
@pytest.mark.slow
def test_sharded_output_equals_an_in_memory_merge(method: str, tmp_path: Path) -> None:
    plan = plan_of(method, tmp_path)
    kept = Kept()
    merge(plan, kept)
    for shard_bytes in (100, 600, 10**9):
        folder = tmp_path / f"out-{shard_bytes}"
        merge_to_folder(plan, folder, shard_bytes)
        merged = open_source("merged", folder)
        assert fingerprint({name: merged.tensor(name) for name in merged.headers}) == fingerprint(kept.tensors)


def test_safetensors_and_others_tools_can_read_the_shards(tmp_path: Path) -> None:
    plan = plan_of("ties", tmp_path)
    merge_to_folder(plan, tmp_path / "out", 300)
    index = json.loads((tmp_path / "out" / INDEX).read_bytes())
    for name, file in index["weight_map"].items():
        with safetensors.safe_open(tmp_path / "out" / file, framework="pt") as shard:
            assert shard.metadata() == {"format": "pt"}
            assert tuple(shard.get_slice(name).get_shape()) == plan.result[name].shape
    sizes = sum(entry.like().nbytes for entry in plan.result.values())
    assert index["metadata"]["total_size"] == sizes


def test_no_shard_exceeds_the_limit_unless_one_tensor_does(tmp_path: Path) -> None:
    merge_to_folder(plan_of("uniform", tmp_path), tmp_path / "out", 300)
    for file in (tmp_path / "out").glob("*.safetensors"):
        tensors = safetensors.torch.load_file(file)
        assert len(tensors) == 1 or sum(tensor.nbytes for tensor in tensors.values()) <= 300


def test_the_manifest_records_sources_method_and_options(tmp_path: Path) -> None:
    plan = plan_of("model_stock", tmp_path)
    manifest = merge_to_folder(plan, tmp_path / "out", 300)
    assert manifest == json.loads((tmp_path / "out" / MANIFEST).read_bytes())
    assert manifest["method"] == "model_stock"
    assert manifest["published"] == "arXiv:2403.19522"
    assert [source["name"] for source in (manifest["base"], *manifest["sources"])] == ["0", "1", "2"]
    for file in [*manifest["files"], *(file for source in manifest["sources"] for file in source["files"])]:
        assert file["sha256"] == sha256(Path(file["path"]).read_bytes()).hexdigest()
    assert manifest["tensors"] == {
        "z": "merged",
        "a": "merged",
        "half": "merged",
        "bias": "merged",
        "steps": "copied",
        "bn.running_var": "alike",
        "empty": "alike",
    }


class Counted(InMemory):
    """A source that records which tensors were read."""

    read: ClassVar[list[str]] = []

    def tensor(self, name: str) -> Tensor:
        self.read.append(name)
        return super().tensor(name)


def test_a_merge_reads_each_tensor_of_each_source_once(tmp_path: Path) -> None:
    sources = tuple(Counted(str(seed), model(seed)) for seed in range(3))
    merge_to_folder(Plan(get_method("model_stock"), {}, sources[1:], sources[0]), tmp_path / "out")
    assert sorted(Counted.read) == sorted(3 * [*model(0)])


@pytest.mark.parametrize("method", ["slerp", "ties", "dare_ties", "iso_c"])
def test_the_thread_count_does_not_change_the_output(method: str, tmp_path: Path) -> None:
    plan = plan_of(method, tmp_path)
    files = []
    for threads in (1, 3):
        manifest = merge_to_folder(replace(plan, threads=threads), tmp_path / "out", 300)
        files.append([file["sha256"] for file in manifest["files"]])
    assert files[0] == files[1]


def test_nan_in_a_source_stops_the_merge_without_output(tmp_path: Path) -> None:
    broken = {**model(1), "a": torch.full((16, 8), torch.nan)}
    plan = Plan(get_method("uniform"), {}, (InMemory("good", model(0)), InMemory("broken", broken)), threads=2)
    with pytest.raises(SourceNonFinite, match=r"'broken'.* 128 .*'a'.* NaN"):
        merge_to_folder(plan, tmp_path / "out")
    assert not (tmp_path / "out").exists()


class Unreadable(InMemory):
    """A source of which one tensor cannot be read."""

    def tensor(self, name: str) -> Tensor:
        if name == "bias":
            raise OSError("the disk is broken")
        return super().tensor(name)


def test_a_failed_merge_leaves_the_output_folder_unchanged(tmp_path: Path) -> None:
    plan = plan_of("uniform", tmp_path)
    out = tmp_path / "out"
    merge_to_folder(plan, out, 300)
    before = {path: path.read_bytes() for path in out.iterdir()}
    broken = Unreadable("broken", model(1))
    for folder in (out, tmp_path / "new"):
        with pytest.raises(OSError, match="the disk is broken"):
            merge_to_folder(Plan(plan.method, plan.options, (*plan.sources, broken)), folder, 300)
    assert {path: path.read_bytes() for path in out.iterdir()} == before
    assert not (tmp_path / "new").exists()


def test_byte_sizes_use_readable_units() -> None:
    assert [describe_bytes(count) for count in (5, 1500, 2_000_000, 1_340_000_000)] == [
        "5 B",
        "1.5 kB",
        "2 MB",
        "1.34 GB",
    ]


def test_the_manuals_example_merges_three_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = (ROOT / "docs/pages/merge-large-models.md").read_text(encoding="utf-8")
    *_, code = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    monkeypatch.chdir(tmp_path)
    for seed, name in enumerate(("base", "code", "math")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "model.safetensors").write_bytes(b"".join(encode(model(seed))))
    exec(compile(code, "merge-large-models.md", "exec"), {})
    assert json.loads((tmp_path / "merged" / MANIFEST).read_bytes())["method"] == "ties"


@pytest.mark.skipif(not Path("/proc/self/clear_refs").exists(), reason="needs Linux to measure the peak of memory")
@pytest.mark.parametrize("dtype", [pytest.param("float32", marks=pytest.mark.soak), "bfloat16"])
@pytest.mark.slow
def test_a_merge_stays_within_its_predicted_memory(dtype: str, tmp_path: Path) -> None:
    """Runs in a separate process that returns freed memory at once, so that its peak is the memory in use."""
    command = [sys.executable, "-m", "tests.support.measure_merge_memory", str(tmp_path), dtype]
    environment = {**os.environ, "MALLOC_MMAP_THRESHOLD_": "65536"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    measured = json.loads(done.stdout)
    assert measured.keys() == METHODS.keys()
    for method, metrics in measured.items():
        assert metrics["measured"] <= metrics["planned"] + 2 * MIB, method  # what the allocator rounds up
        copies, written = (1, 1) if dtype == "float32" else (1.5, 0.5)
        assert metrics["planned"] <= (4 * copies + METHODS[method].scratch + written) * metrics["largest"]
