"""Personal layers: the parameters that are sent or stay on the client, and client evaluation."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
import torch

from ripieno.testing.federated_rounds import Federation
from ripieno.trainers import Split, Tensors, run_kind
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS
from ripieno.trainers.weights.personalized_parameters import find_personal_spans, gather_spans, split_holdout

HEAD = ["3.*"]


def trained(
    federation: Federation, personal: list[str], own: Tensors | None = None
) -> tuple[Mapping[str, Tensors], Mapping[str, float]]:
    """Return the result of client ann, which has all samples."""
    params: dict[str, Any] = {"client": "ann", "simulated": None, "epochs": 1, "batch_size": 64}
    params |= {"optimizer": federation.optimizer, "model": federation.arguments, "personal": personal}
    inputs = {"weights": federation.weights, **({"own": own} if own else {})}
    return run_kind("local_update", inputs, params, federation.context.for_work(5))


def test_the_server_receives_its_own_values_for_personal_parameters() -> None:
    federation = Federation({"name": "fedavg"})
    outputs, metrics = trained(federation, HEAD)
    spans = find_personal_spans(federation.context.model(federation.arguments).layout, HEAD)
    given, sent = federation.weights[PARAMETERS], outputs["update"][PARAMETERS]
    assert torch.equal(gather_spans(sent, spans), gather_spans(given, spans))
    assert not torch.equal(sent, given)
    assert not torch.equal(outputs["own"][PARAMETERS], gather_spans(given, spans))
    assert metrics["update_norm"] == pytest.approx(float((sent.double() - given.double()).norm()))


def test_a_client_resumes_from_its_personal_layers_and_is_evaluated_on_held_out_data() -> None:
    federation = Federation({"name": "fedavg"})
    first, before = trained(federation, HEAD)
    _, after = trained(federation, HEAD, first["own"])
    assert after["first_loss"] < before["first_loss"]
    assert after["own_loss"] < before["own_loss"]
    assert after["samples"] == 1170
    trains, judges = split_holdout(torch.arange(federation.context.samples(Split.TRAIN)), federation.context.seed)
    assert sorted([*trains.tolist(), *judges.tolist()]) == list(range(1300))
    assert len(judges) == 130


def test_personal_and_sent_parameters_together_are_the_trained_model() -> None:
    federation = Federation({"name": "fedavg"})
    parts, _ = trained(federation, HEAD)
    whole, _ = trained(federation, ["*"])
    head = len(parts["own"][PARAMETERS])
    joined = torch.cat([parts["update"][PARAMETERS][:-head], parts["own"][PARAMETERS]])
    assert torch.equal(joined, whole["own"][PARAMETERS])
    assert torch.equal(whole["update"][PARAMETERS], federation.weights[PARAMETERS])
