"""Validation of a site's results before they count."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch import Tensor

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.messages import PREPARE, Ref, Result, Work
from ripieno.orchestrator.runtime.workers.federated_result_validation import make_result_validator
from ripieno.trainers.tensors.safetensors_encoding import encode
from tests.support.message_assertions import Mentions

pytestmark = pytest.mark.integration


WEIGHTS: Mapping[str, Tensor] = {"parameters": torch.arange(6.0), "buffer.seen": torch.tensor(3)}
METRICS = {"samples": 8.0, "weight": 8.0, "loss": 1.0, "first_loss": 2.0, "steps": 1.0, "update_norm": 0.5}
UPDATE = Work(7, 0, "local_update", {"weights": Ref("3.weights")}, {"control": True})


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[SharedFolder]:
    folder = SharedFolder(tmp_path / "shared", create=True)
    folder.write("3.weights", encode(WEIGHTS))
    folder.write("7.update", encode(WEIGHTS))
    folder.write("7.client", encode({"parameters": torch.zeros(6)}))
    yield folder
    folder.close()


def answer(outputs: Mapping[str, str] | None = None, metrics: Mapping[str, float] = METRICS) -> Result:
    named = {"update": "7.update", "client": "7.client"} if outputs is None else outputs
    return Result(7, 1, "north", {name: Ref(ref) for name, ref in named.items()}, metrics, 0.1, 1.0)


def test_a_valid_result_is_accepted(folder: SharedFolder) -> None:
    assert make_result_validator(folder)(UPDATE, answer()) == ""


@pytest.mark.parametrize(
    ("result", "reason"),
    [
        (answer({}), "missing … client, update"),
        (answer(metrics={"loss": 1.0}), "missing … first_loss, samples, steps, update_norm, weight"),
        (answer(metrics=METRICS | {"samples": 0.0}), "samples … 0"),
        (answer(metrics=METRICS | {"samples": -5.0}), "samples … -5"),
        (answer(metrics=METRICS | {"reach": -1.0}), "reach … -1"),
        (answer(metrics=METRICS | {"weight": 0.0}), "weight … 0"),
        (answer(metrics=METRICS | {"weight": float("nan")}), "weight … nan"),
        (answer(metrics=METRICS | {"loss": float("nan")}), "loss … nan"),
        (answer(metrics=METRICS | {"loss": -1e200}), "loss … -1e+200"),
        (answer(metrics=METRICS | {"steps": float("inf")}), "steps … inf"),
        (answer({"update": "7.update", "client": "7.gone"}), "'7.gone' … missing"),
        (answer({"update": "7.update", "client": "7.client", "more": "7.update"}), "1 … 'more'"),
        (answer(metrics=METRICS | {f"x{n}": 1.0 for n in range(900)}), "900 … 'x0'"),
    ],
    ids=[
        "no outputs",
        "no figures",
        "no samples",
        "fewer than none",
        "no reach",
        "no weight",
        "a weight that is no number",
        "no number",
        "too large",
        "infinite",
        "no value",
        "a value more",
        "figures more",
    ],
)
def test_required_outputs_and_metrics_must_be_present(folder: SharedFolder, result: Result, reason: str) -> None:
    assert make_result_validator(folder)(UPDATE, result) == Mentions(reason)


@pytest.mark.parametrize(
    ("tensors", "reason"),
    [
        ({"parameters": torch.zeros(6)}, "update … no buffer.seen"),
        ({**WEIGHTS, "extra": torch.zeros(1)}, "update … 'extra'"),
        ({**WEIGHTS, "parameters": torch.zeros(5)}, "parameters … [5] … [6]"),
        ({**WEIGHTS, "parameters": torch.zeros(6, dtype=torch.float64)}, "torch.float64 … torch.float32"),
        ({**WEIGHTS, "buffer.seen": torch.zeros(9)}, "buffer.seen … torch.float32 … [9]"),
    ],
    ids=["fewer", "more", "shape", "type", "buffer"],
)
def test_an_update_of_another_model_is_refused(
    folder: SharedFolder, tensors: Mapping[str, Tensor], reason: str
) -> None:
    folder.remove(["7.update"])
    folder.write("7.update", encode(tensors))
    assert make_result_validator(folder)(UPDATE, answer()) == Mentions(reason)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(garbage=st.binary(max_size=300))
def test_bytes_that_are_not_tensors_are_rejected(folder: SharedFolder, garbage: bytes) -> None:
    folder.remove(["7.update"])
    folder.write("7.update", [garbage])
    assert make_result_validator(folder)(UPDATE, answer()) != ""


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(cut=st.integers(0, 400), flip=st.integers(0, 7), at=st.integers(0, 10_000))
def test_a_corrupted_update_is_rejected_or_matches_the_weights_layout(
    folder: SharedFolder, cut: int, flip: int, at: int
) -> None:
    data = bytearray(b"".join(encode(WEIGHTS)))
    data[at % len(data)] ^= 1 << flip
    folder.remove(["7.update"])
    folder.write("7.update", [data[: max(0, len(data) - cut)]])
    reason = make_result_validator(folder)(UPDATE, answer())
    assert reason or cut == 0


def test_a_sites_warm_up_result_may_have_only_the_expected_metrics(folder: SharedFolder) -> None:
    """Otherwise two sites that reported different fingerprints could end the run."""
    work = Work(-1, 0, PREPARE, {}, {})
    assert (
        make_result_validator(folder)(work, answer({}, {"train_samples": 8.0, "rehearsed": 1.0, "parameters": 6.0}))
        == ""
    )
    assert "'train_likeness'" in make_result_validator(folder)(work, answer({}, {"train_likeness": 0.5}))
    assert "'update'" in make_result_validator(folder)(work, answer({"update": "7.update"}, {}))


@pytest.mark.parametrize(
    ("kind", "output", "tensor", "reason"),
    [
        ("secure_keys", "keys", torch.zeros(1, 64, dtype=torch.uint8), ""),
        ("secure_shares", "sealed", torch.zeros(3, 148, dtype=torch.uint8), ""),
        ("secure_shares", "sealed", torch.zeros(2, 148, dtype=torch.uint8), "[2, 148] … [3, 148]"),
        ("secure_opening", "opened", torch.zeros(3, 66, dtype=torch.uint8), ""),
        ("secure_update", "masked", torch.zeros(7, dtype=torch.int64), ""),
        ("secure_update", "masked", torch.zeros(7), "torch.float32 … torch.int64"),
    ],
)
def test_each_secure_aggregation_message_has_its_schema(
    folder: SharedFolder, kind: str, output: str, tensor: Tensor, reason: str
) -> None:
    work = Work(8, 0, kind, {"weights": Ref("3.weights")}, {"client": "north", "sites": ["east", "north", "south"]})
    folder.write("8.told", encode({"numbers" if kind == "secure_update" else "bytes": tensor}))
    seen = {name: value for name, value in METRICS.items() if name != "update_norm"}
    result = answer({output: "8.told"}, seen if kind == "secure_update" else {})
    found = make_result_validator(folder)(work, result)
    assert found == Mentions(reason) if reason else not found
    assert bool(reason) == bool(found)
