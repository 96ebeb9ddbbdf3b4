"""Lazy reading of merge sources, and the checks that run before a merge."""

from __future__ import annotations

import json
import os
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis.strategies import lists, sampled_from
from safetensors.torch import save_file
from torch import Tensor, nn

from ripieno.testing.example_tasks import build_mlp
from ripieno.trainers import encode, fingerprint
from ripieno.trainers.errors import WeightsMismatch
from ripieno.trainers.merging import InMemory, find_mismatches, find_unusable_values, open_source, wrap_weights
from ripieno.trainers.merging.errors import (
    SourceInvalid,
    SourceNonFinite,
    SourcesDiffer,
    SourcesDiscrete,
    SourcesFactored,
    SourcesUnrelated,
)
from ripieno.trainers.merging.io.checkpoint_reader import INDEX
from ripieno.trainers.merging.io.shard_writer import VerifiedSource
from ripieno.trainers.models.flat_parameters import FlatModel

TENSORS = {"a": torch.arange(6.0).view(2, 3), "b": torch.ones(4, dtype=torch.bfloat16), "n": torch.tensor(7)}


def saved(path: Path, tensors: dict[str, Tensor]) -> Path:
    path.write_bytes(b"".join(encode(tensors)))
    return path


def sharded(folder: Path, tensors: dict[str, Tensor]) -> Path:
    """One shard a tensor."""
    folder.mkdir()
    places = {name: f"model-{name}.safetensors" for name in tensors}
    for name, file in places.items():
        saved(folder / file, {name: tensors[name]})
    (folder / INDEX).write_text(json.dumps({"weight_map": places}))
    return folder


def start(seed: int) -> dict[str, Tensor]:
    torch.manual_seed(seed)
    return {name: tensor.clone() for name, tensor in build_mlp().state_dict().items()}


def near(tensors: dict[str, Tensor], seed: int) -> dict[str, Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return {name: value + 0.05 * torch.randn(value.shape, generator=generator) for name, value in tensors.items()}


def test_files_folders_and_in_memory_sources_give_the_same_tensors(tmp_path: Path) -> None:
    single = tmp_path / "single"
    single.mkdir()
    saved(single / "model.safetensors", TENSORS)
    sources = [
        InMemory("memory", TENSORS),
        open_source("file", saved(tmp_path / "x.safetensors", TENSORS)),
        open_source("shards", sharded(tmp_path / "shards", TENSORS)),
        open_source("single", single),
    ]
    for source in sources:
        assert dict(source.headers) == dict(sources[0].headers)
        assert fingerprint({name: source.tensor(name) for name in source.headers}) == fingerprint(TENSORS)
    assert [len(source.files) for source in sources] == [0, 1, 3, 1]


@given(read=lists(sampled_from(sorted(TENSORS))))
def test_a_file_digest_does_not_depend_on_the_read_order(
    tmp_path_factory: pytest.TempPathFactory, read: list[str]
) -> None:
    path = saved(tmp_path_factory.mktemp("read") / "x.safetensors", TENSORS)
    source = VerifiedSource(open_source("file", path))
    for name in read:
        source.tensor(name)
    assert source.sha256 == {path: sha256(path.read_bytes()).hexdigest()}


def test_a_file_digest_is_correct_under_concurrent_reads(tmp_path: Path) -> None:
    tensors = {str(number): torch.randn(1 << 19) for number in range(16)}
    path = saved(tmp_path / "x.safetensors", tensors)
    source = VerifiedSource(open_source("file", path))
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(source.tensor, tensors))
    assert source.sha256 == {path: sha256(path.read_bytes()).hexdigest()}


def test_a_file_that_changes_while_it_is_digested_is_refused(tmp_path: Path) -> None:
    path = saved(tmp_path / "x.safetensors", TENSORS)
    source = VerifiedSource(open_source("mine", path))
    source.tensor("a")
    saved(path, {**TENSORS, "a": -TENSORS["a"]})
    with pytest.raises(SourceInvalid, match="changed while"):
        assert source.sha256


def test_modifying_a_tensor_does_not_change_its_source(tmp_path: Path) -> None:
    source = open_source("file", saved(tmp_path / "x.safetensors", TENSORS))
    source.tensor("a").zero_()
    assert torch.equal(source.tensor("a"), TENSORS["a"])


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b"", "is not a safetensors"),
        (b"no tensors", "is not a safetensors"),
        (b"\xff" * 64, "is not a safetensors"),
        (b"".join(encode(TENSORS))[:-1], "is not a safetensors"),
        (b"".join(encode({})), "contains no tensors"),
        (b"version https://git-lfs.github.com/spec/v1\n", r".*git lfs pull"),
        (b"PK\x03\x04" + bytes(64), "is a zip archive"),
        (b"\x80\x02" + bytes(64), "is a pickle"),
        (b"GGUF\x03" + bytes(64), "is a GGUF file"),
    ],
)
def test_a_file_without_tensors_is_identified(tmp_path: Path, content: bytes, expected: str) -> None:
    path = tmp_path / "x.safetensors"
    path.write_bytes(content)
    with pytest.raises(SourceInvalid, match=rf"source 'mine': .*x\.safetensors {expected}"):
        open_source("mine", path)


@pytest.mark.parametrize("within", [None, "state_dict"])
def test_a_torch_save_file_is_loaded_with_weights_only(tmp_path: Path, within: str | None) -> None:
    path = tmp_path / "x.pt"
    torch.save({within: TENSORS, "epoch": 3} if within else TENSORS, path)
    source = open_source("mine", path)
    assert source.headers.keys() == TENSORS.keys()
    assert all(torch.equal(source.tensor(name), tensor) for name, tensor in TENSORS.items())
    assert VerifiedSource(source).sha256 == {path: sha256(path.read_bytes()).hexdigest()}
    torch.save({"state_dict": TENSORS, "at": path}, path)
    with pytest.raises(SourceInvalid, match="weights_only=True"):
        open_source("mine", path)


def test_a_path_that_is_not_a_regular_file_is_rejected_without_blocking(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")  # reading it would block
    (tmp_path / "loop").symlink_to(tmp_path / "loop")
    for name in ("pipe", "loop", "x" * 300, "a\0b"):
        with pytest.raises(SourceInvalid, match="cannot be read"):
            open_source("mine", tmp_path / name)


def test_a_file_that_changes_while_it_is_read_is_refused(tmp_path: Path) -> None:
    source = open_source("mine", saved(tmp_path / "x.safetensors", TENSORS))
    saved(tmp_path / "x.safetensors", {**TENSORS, "a": -TENSORS["a"]})
    with pytest.raises(SourceInvalid, match="changed while"):
        source.tensor("a")


def test_a_lone_shard_and_a_folder_with_two_models_are_rejected(tmp_path: Path) -> None:
    shard = saved(tmp_path / "model-00001-of-00002.safetensors", TENSORS)
    with pytest.raises(SourceInvalid, match="one of 2 shards"):
        open_source("mine", shard)
    folder = sharded(tmp_path / "shards", TENSORS)
    saved(folder / "model.safetensors", TENSORS)
    with pytest.raises(SourceInvalid, match=r"both .*index\.json and model\.safetensors"):
        open_source("mine", folder)


def test_a_folder_without_a_model_or_with_an_invalid_index_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(SourceInvalid, match=r"contains no .*pytorch_model\.bin"):
        open_source("mine", tmp_path)
    folder = sharded(tmp_path / "shards", TENSORS)
    for index, message in [
        ({"weight_map": {"z": "model-a.safetensors"}}, "'z' in model-a"),
        ({"weight_map": {"a": "gone.safetensors"}}, "gone.safetensors .*does not exist"),
        ({"weight_map": {}}, "no tensors"),
        ({"map": {}}, "not a valid shard index"),
        ([], "not a valid shard index"),
    ]:
        (folder / INDEX).write_text(json.dumps(index))
        with pytest.raises(SourceInvalid, match=message):
            open_source("mine", folder)


@pytest.mark.parametrize("dropped", [(), ("c",), ("a", "c")])
def test_an_incomplete_shard_index_is_rejected(tmp_path: Path, dropped: tuple[str, ...]) -> None:
    tensors = {name: torch.ones(3) for name in "abc"}
    places = {"a": "model-1-of-2.safetensors", "b": "model-1-of-2.safetensors", "c": "model-2-of-2.safetensors"}
    for file in set(places.values()):
        saved(tmp_path / file, {name: tensors[name] for name in tensors if places[name] == file})
    whole = {name: file for name, file in places.items() if name not in dropped}
    (tmp_path / INDEX).write_text(json.dumps({"weight_map": whole}))
    if not dropped:
        assert list(open_source("mine", tmp_path).headers) == list("abc")
        return
    with pytest.raises(SourceInvalid, match=r"tensor 'a', which|not mention model-2-of-2\.safetensors"):
        open_source("mine", tmp_path)


def test_a_file_that_is_not_a_model_is_identified(tmp_path: Path) -> None:
    with pytest.raises(SourceInvalid, match="nowhere does not exist"):
        open_source("mine", tmp_path / "nowhere")
    saved(tmp_path / "adapter_model.safetensors", TENSORS)
    with pytest.raises(SourceInvalid, match=r"an adapter .*merge_and_unload"):
        open_source("mine", tmp_path)


@pytest.mark.parametrize(
    ("dtype", "code"),
    [
        (torch.float8_e4m3fn, "F8_E4M3"),
        (torch.float8_e5m2, "F8_E5M2"),
        (torch.uint16, "U16"),
        (torch.uint32, "U32"),
        (torch.complex64, "C64"),
    ],
)
def test_unmergeable_dtypes_are_named(tmp_path: Path, dtype: torch.dtype, code: str) -> None:
    path = tmp_path / "x.safetensors"
    save_file({"layer.weight": torch.zeros(4, dtype=dtype)}, path)
    with pytest.raises(SourceInvalid, match=rf"'layer.weight' .* {code} .*F32"):
        open_source("mine", path)


def test_a_shard_index_cannot_escape_its_folder(tmp_path: Path) -> None:
    saved(tmp_path / "outside.safetensors", TENSORS)
    folder = sharded(tmp_path / "shards", TENSORS)
    (folder / INDEX).write_text(json.dumps({"weight_map": {"a": "../outside.safetensors"}}))
    with pytest.raises(SourceInvalid, match=r"shards/outside\.safetensors .*does not exist"):
        open_source("mine", folder)


def test_flat_weights_and_a_state_dict_give_the_same_source() -> None:
    module = nn.ModuleList([nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(3, 4)])
    module[2].weight = module[0].weight
    model = FlatModel(module, torch.device("cpu"))
    flat = wrap_weights("flat", model.layout, model.weights())
    state = wrap_weights("state", model.layout, dict(module.state_dict()))
    assert fingerprint(flat.tensors) == fingerprint(state.tensors)
    assert "2.weight" not in flat.headers  # tied to 0.weight, and so it is merged once
    with pytest.raises(WeightsMismatch, match="extra"):
        wrap_weights("other", model.layout, {**module.state_dict(), "extra": torch.ones(1)})


def test_all_differences_between_sources_are_reported_from_headers_alone() -> None:
    tensors = dict(TENSORS)
    sources = [
        InMemory("one", tensors),
        InMemory("fewer", {name: tensor for name, tensor in tensors.items() if name != "a"}),
        InMemory("more", {**tensors, "z": torch.ones(1)}),
        InMemory("wider", {**tensors, "a": torch.ones(2, 4)}),
        InMemory("finer", {**tensors, "b": torch.ones(4)}),
        InMemory("same", tensors),
    ]
    messages = [str(error) for error in find_mismatches(sources)]
    for message, source, clause in zip(
        messages,
        ["fewer", "more", "wider", "finer"],
        ["'a' is only in 'one'", "'z' is missing", "[2, 4], but [2, 3]", "'b' has dtype torch.float32"],
        strict=True,
    ):
        assert f"sources '{source}' and 'one'" in message
        assert clause in message


def test_every_tensor_that_is_not_finite_is_named_with_its_source() -> None:
    good = start(1)
    bad = {name: tensor.clone() for name, tensor in good.items()}
    bad["1.weight"][0, 0] = float("nan")
    bad["3.bias"][:2] = float("inf")
    errors = find_unusable_values([InMemory("good", good), InMemory("bad", bad)], allow_unrelated=True)
    assert [(error.source, error.tensor, error.count) for error in errors if isinstance(error, SourceNonFinite)] == [
        ("bad", "1.weight", 1),
        ("bad", "3.bias", 2),
    ]


def test_a_shared_mask_of_infinities_is_accepted() -> None:
    mask = torch.full((4, 4), -torch.inf).triu(1)
    sources = [InMemory(name, {"mask": mask.clone(), "bias": torch.ones(2) * len(name)}) for name in ("one", "other")]
    assert find_unusable_values(sources, allow_unrelated=True) == []
    assert find_unusable_values(sources[:1], allow_unrelated=True) == []
    other = InMemory("wider", {"mask": mask.triu(2), "bias": torch.ones(2)})
    (error,) = find_unusable_values([sources[0], other], allow_unrelated=True)[:1]
    assert (type(error), error.args[1]) == (SourceNonFinite, "mask")
    weights = InMemory("diverged", {"weight": torch.tensor([1.0, 2.0, torch.inf])})
    assert len(find_unusable_values([weights], allow_unrelated=True)) == 1


@pytest.mark.parametrize(
    "pair",
    [
        ("q.lora_A.weight", "q.lora_B.weight"),
        ("q.lora_A.default.weight", "q.lora_B.default.weight"),
        ("q.lora_embedding_A", "q.lora_embedding_B"),
        ("q.lora_a.weight", "q.lora_b.weight"),
        ("unet_q.lora_down.weight", "unet_q.lora_up.weight"),
        ("unet.to_q_lora.down.weight", "unet.to_q_lora.up.weight"),
        ("q.hada_w1_a", "q.hada_w2_b"),
        ("q.lokr_w1", "q.lokr_w2_a"),
        ("q.lokr_w2_a", "q.lokr_w2_b"),
        ("q.vera_lambda_b", "q.vera_lambda_d"),
        ("q.weight_orig", "q.weight_mask"),
    ],
)
def test_low_rank_factors_are_rejected_only_if_both_differ(pair: tuple[str, str]) -> None:
    one, other = pair
    first = {one: torch.ones(2, 4), other: torch.ones(4, 2)}
    both = InMemory("both", {name: tensor * 2 for name, tensor in first.items()})
    (error,) = find_unusable_values([InMemory("first", first), both], allow_unrelated=True)
    assert isinstance(error, SourcesFactored)
    assert error.tensors == pair
    half = InMemory("half", {**first, other: torch.ones(4, 2) * 2})
    assert find_unusable_values([InMemory("first", first), half], allow_unrelated=True) == []


@pytest.mark.parametrize("dtype", [torch.int8, torch.uint8, torch.int32, torch.bool])
def test_differing_integers_are_rejected_except_for_a_counter(dtype: torch.dtype) -> None:
    scales = torch.ones(2)
    one = {"weight": torch.tensor([[0, 1], [1, 1]], dtype=dtype), "scale": scales, "seen": torch.tensor(3)}
    other = {**one, "scale": 2 * scales, "seen": torch.tensor(4)}
    assert find_unusable_values([InMemory("one", one), InMemory("other", other)], allow_unrelated=True) == []
    codes = {**other, "weight": torch.tensor([[0, 1], [0, 1]], dtype=dtype)}
    (error,) = find_unusable_values([InMemory("one", one), InMemory("codes", codes)], allow_unrelated=True)
    assert isinstance(error, SourcesDiscrete)
    assert (error.source, error.peer, error.tensor) == ("codes", "one", "weight")


@pytest.mark.parametrize("seed", range(5))
def test_only_parents_with_different_initializations_are_rejected(seed: int) -> None:
    parent, unrelated = start(seed), start(seed + 100)
    sources = [InMemory("parent", parent), InMemory("child", near(parent, seed)), InMemory("stranger", unrelated)]
    (error,) = find_unusable_values(sources, allow_unrelated=False)
    assert isinstance(error, SourcesUnrelated)
    assert (error.source, error.peer) == ("stranger", "parent")
    assert error.tensor in {"1.weight", "3.weight"}
    assert "allow_unrelated: true" in str(error)
    assert find_unusable_values(sources, allow_unrelated=True) == []


def test_a_new_head_does_not_make_a_fine_tune_unrelated() -> None:
    torch.manual_seed(1)
    body = {f"{layer}.weight": torch.randn(16, 16) for layer in range(4)}
    child = {**near(body, 2), "3.weight": torch.randn(16, 16)}
    assert find_unusable_values([InMemory("parent", body), InMemory("child", child)], allow_unrelated=False) == []


def test_the_error_names_three_differing_tensors_and_counts_the_rest() -> None:
    error = SourcesDiffer("a", "b", tuple(f"tensor {number} differs" for number in range(9)))
    assert "tensor 2 differs; and 6 more." in str(error)
