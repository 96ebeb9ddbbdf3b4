"""Contract tests for every registered codec."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from ripieno.testing.example_tasks import Training
from ripieno.testing.federated_rounds import Federation
from ripieno.trainers import Tensors, fingerprint
from ripieno.trainers.errors import Overflowed, WeightsMismatch
from ripieno.trainers.gradient_compression import CODECS, Codec, make_codec
from ripieno.trainers.gradient_compression.chunked_encoding import decode, describe_codes, encode
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS


@pytest.fixture(params=sorted(CODECS))
def codec(request: pytest.FixtureRequest) -> Codec:
    return make_codec({"name": request.param})


def encode_vector(codec: Codec, vector: Tensor, before: Tensor | None = None) -> tuple[Tensors, Tensor]:
    """Encode a vector, and return the codes and the residual."""
    codes = {
        name: torch.empty(like.shape, dtype=like.dtype) for name, like in describe_codes(codec, len(vector)).items()
    }
    lost = torch.empty(len(vector))
    encode(codec, vector, before, codes, lost)
    return codes, lost


def assert_same(codec: Codec, found: Tensor, expected: Tensor) -> None:
    """Assert equality: bit for bit for an exact codec, else within float32 precision of the largest element."""
    tolerance = 0.0 if codec.exact else 1e-6 * float(expected.abs().max())
    torch.testing.assert_close(found, expected, rtol=0, atol=tolerance)


@settings(max_examples=60, deadline=None)
@given(
    name=st.sampled_from(sorted(CODECS)),
    size=st.integers(1, 9000) | st.sampled_from([64, 256, 4096, 1 << 17, (1 << 18) + 1]),
    exponent=st.integers(-44, 37),
    seed=st.integers(0, 99),
)
def test_decoded_plus_residual_equals_the_input(name: str, size: int, exponent: int, seed: int) -> None:
    """Holds at any magnitude, and with zeros."""
    codec = make_codec({"name": name})
    draw = torch.Generator().manual_seed(seed)
    vector, before = torch.randn(2, size, generator=draw) * 10.0**exponent
    vector[torch.rand(size, generator=draw) < 0.2] = 0.0
    codes, lost = encode_vector(codec, vector, before)
    assert_same(codec, decode(codec, codes, vector) + lost, vector + before)


def test_error_feedback_sends_the_residual_later(codec: Codec) -> None:
    """With error feedback, the mean of the decoded values converges to a constant gradient."""
    vector, total_sent, before = torch.linspace(-1, 1, 5000), torch.zeros(5000), None
    for _ in range(400):
        codes, before = encode_vector(codec, vector, before)
        total_sent += decode(codec, codes, vector)
    torch.testing.assert_close(total_sent / 400, vector, rtol=0, atol=0.3)
    assert float((total_sent / 400 - vector).norm() / vector.norm()) < 0.15


@pytest.mark.parametrize("bad", [torch.inf, torch.nan])
def test_non_finite_values_are_rejected(codec: Codec, bad: float) -> None:
    vector = torch.ones(3000)
    vector[2000] = bad
    with pytest.raises(Overflowed):
        encode_vector(codec, vector)
    with pytest.raises(Overflowed):
        encode_vector(codec, torch.full((5,), 3e38), torch.full((5,), 3e38))


def test_any_well_formed_codes_decode_to_finite_values(codec: Codec) -> None:
    like = torch.empty(5000)
    codes = {name: torch.full(code.shape, 1, dtype=code.dtype) for name, code in describe_codes(codec, 5000).items()}
    for code in codes.values():
        code.view(torch.uint8).random_(0, 0x70)
    assert decode(codec, codes, like).isfinite().all()
    with pytest.raises(WeightsMismatch, match="compressed"):
        decode(codec, codes, torch.empty(6000))


def make_params(name: str) -> dict[str, Any]:
    return {"compression": {"name": name}, "epoch": 0, "batch_size": 64}


@pytest.mark.parametrize("name", sorted(CODECS))
def test_compressed_gradient_plus_residual_equals_the_gradient(name: str) -> None:
    training = Training("batch norm")
    plain, _ = training.gradient(0, 0)
    training.work_id -= 1
    inputs = {"weights": training.weights}
    outputs, metrics = training.run("gradient", inputs, {**make_params(name), "block": 0})
    assert {key for key in outputs["gradient"] if key.startswith("buffer.")} == plain.keys() - {PARAMETERS}
    extra_inputs = {"gradient.1": outputs["gradient"], "weights": training.weights, "optimizer": training.state}
    params = {"gradients": [1], "samples": [64.0], "optimizer": training.optimizer, "clip_norm": None}
    stepped, _ = training.run("aggregate", extra_inputs, {**params, "keep_mean": True, "compression": {"name": name}})
    codec = make_codec({"name": name})
    assert_same(codec, stepped["mean"][PARAMETERS] + outputs["residual"][PARAMETERS], plain[PARAMETERS])
    assert metrics["sent_bytes"] < metrics["full_bytes"]
    second, _ = training.run("gradient", {**inputs, "residual": outputs["residual"]}, {**make_params(name), "block": 0})
    assert fingerprint(second["residual"]) != fingerprint(outputs["residual"])


@pytest.mark.parametrize("name", sorted(CODECS))
def test_client_updates_are_compressed_as_deltas(name: str) -> None:
    federation = Federation({"name": "fedavg"}, architecture="batch norm", compression={"name": name})
    outputs, metrics = federation.local_update(0)
    sent = {federation.work_id: ("0", metrics["samples"], outputs["update"])}
    combined, _ = federation.combine(sent, {})
    moved = combined["weights"][PARAMETERS] - federation.weights[PARAMETERS]
    federation.compression, federation.work_id = None, 1
    plain, _ = federation.local_update(0)
    whole = plain["update"][PARAMETERS] - federation.weights[PARAMETERS]
    torch.testing.assert_close(moved + outputs["residual"][PARAMETERS], whole, rtol=1e-5, atol=1e-6)
