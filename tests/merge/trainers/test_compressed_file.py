"""The compressed model file is lossless, close to the entropy, and detects damage."""

from dataclasses import replace
from hashlib import sha256

import msgspec
import numpy as np
import pytest
import torch
from scipy.stats import entropy as compute_entropy

from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.tensors.safetensors_encoding import same_bits
from ripieno.trainers.weights.compressed_model_file import (
    DTYPES,
    CompressedModel,
    PackedModel,
    Symbols,
    decode_symbols,
    encode_symbols,
    pack_model,
)
from ripieno.trainers.weights.factorized_tensor import Factor, FactoredTensor


def draw(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(sum(shape)))


@pytest.mark.parametrize("entropy", [False, True])
def test_every_dtype_and_shape_decodes_to_the_same_bits(entropy):
    special = torch.tensor([0.0, -0.0, float("nan"), float("inf"), *[0.0] * 50])
    tensors = {name: (draw(40, 30) * 9).relu().to(dtype) for name, dtype in DTYPES.items()}
    tensors |= {"scalar": torch.tensor(7), "empty": torch.ones(0, 3), "zeros": torch.zeros(99), "special": special}
    tensors["transposed"] = draw(3, 5).T
    packed = pack_model({name: FactoredTensor.from_tensor(one) for name, one in tensors.items()}, entropy=entropy)
    decoded = CompressedModel(packed, "file").decode_all()
    assert [name for name, one in tensors.items() if not same_bits(one, decoded[name])] == []


@pytest.mark.parametrize("entropy", [False, True])
@pytest.mark.parametrize("spread", [0.2, 3.0, 40.0, 1e6])
def test_quantized_factors_and_a_residual_decode_to_their_product(entropy, spread):
    left, right, scale = (draw(20, 4) * spread).round(), draw(4, 18), draw(40, 1)
    residual = draw(20, 2, 9).where(draw(20, 2, 9) > 2, 0)
    tensor = FactoredTensor((20, 2, 9), torch.float32, (Factor(left, left.int(), scale), Factor(right)), "ir,rj->ij")
    decoded = CompressedModel(pack_model({"w": replace(tensor, residual=residual)}, entropy=entropy), "").decode("w")
    expected = ((left.view(40, 2) * scale).view(20, 4).double() @ right.double()).view(20, 2, 9) + residual
    torch.testing.assert_close(decoded, expected.float())


@pytest.mark.parametrize("spread", [0.2, 2.0, 10.0])
def test_entropy_coding_is_exact_and_within_one_percent_of_the_entropy(spread):
    codes = (draw(50_000) * spread).round().int().numpy()
    symbols = encode_symbols(codes, entropy=True)
    assert np.array_equal(decode_symbols(symbols, len(codes)), codes)
    ideal_bytes = compute_entropy(np.unique(codes, return_counts=True)[1], base=2) * len(codes) / 8
    assert len(symbols.data) == pytest.approx(ideal_bytes, rel=0.01)


def test_stored_ans_streams_keep_their_meaning_in_other_versions_of_the_coder():
    stored = Symbols(-1, 2, bytes.fromhex("a1c855a763d56ac62e41cdfcef2f0ef035f044d170a217b145390000"), [20, 160, 20])
    assert decode_symbols(stored, 200).tolist() == [-1, 0, 0, 0, 0, 1, 0, 0, 0, 0] * 20


def test_any_changed_or_missing_byte_is_detected():
    packed = pack_model({"w": FactoredTensor.from_tensor(draw(4, 4))}, entropy=True)
    for index in range(len(packed)):
        changed = packed.clone()
        changed[index] ^= 1
        for damaged in (changed, packed[:index]):
            with pytest.raises(DataInvalid) as raised:
                CompressedModel(damaged, "the file")
            assert raised.value.file == "the file"


@pytest.mark.parametrize(
    "change", [{"shape": (5, 5)}, {"shape": (-1, 4)}, {"dtype": "nn"}, {"factors": []}, {"equation": "i,j"}, None]
)
def test_inconsistent_contents_and_newer_formats_are_rejected(change):
    tensor = CompressedModel(pack_model({"w": FactoredTensor.from_tensor(draw(4, 4))}, entropy=False), "").packed["w"]
    tensors = msgspec.msgpack.encode({"w": msgspec.structs.replace(tensor, **change or {})})
    body = msgspec.msgpack.encode(PackedModel(1 if change else 2, msgspec.Raw(tensors)))
    with pytest.raises(DataInvalid):
        CompressedModel(torch.tensor([*sha256(body).digest(), *body], dtype=torch.uint8), "").decode_all()
