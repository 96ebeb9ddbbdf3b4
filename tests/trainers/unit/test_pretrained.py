"""Loading pretrained weights through `Task.start`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
import torch
from torch import Tensor

from ripieno.trainers import Context, Task, run_kind
from ripieno.trainers.errors import WeightsMismatch
from tests.support.invalid_tasks import Good
from tests.support.pretrained_start_tasks import NewHead, Sliced, UnknownTensor

SEED = 3


def trained(width: int) -> dict[str, Tensor]:
    """Weights that no model begins with by itself."""
    torch.manual_seed(99)
    return dict(Good().model(width).state_dict())


def initialize(task: Task, given: Mapping[str, Tensor], **params: Any) -> Mapping[str, Tensor]:
    """Return the initial weights by their `state_dict` names."""
    context = Context(task, SEED)
    outputs, _ = run_kind("init", {"given": given}, {"model": {}, **params}, context)
    return context.model({}).layout.to_state_dict(outputs["weights"])


def test_tensors_that_a_task_omits_keep_their_initial_values() -> None:
    given = trained(4)
    torch.manual_seed(SEED)
    fresh = Good().model().state_dict()
    ours = initialize(NewHead(), given)
    assert all(torch.equal(ours[name], given[name]) for name in ("0.weight", "0.bias"))
    assert all(torch.equal(ours[name], fresh[name]) for name in ("2.weight", "2.bias"))


def test_a_small_model_may_begin_with_slices_of_a_larger_one() -> None:
    same, larger = trained(4), trained(10)
    assert all(torch.equal(tensor, same[name]) for name, tensor in initialize(Sliced(), same).items())
    rows = torch.tensor([0, 3, 6, 9])
    ours = initialize(Sliced(), larger)
    assert torch.equal(ours["0.weight"], larger["0.weight"][rows])
    assert torch.equal(ours["2.weight"], larger["2.weight"][:, rows])


def test_merge_sources_are_loaded_unchanged() -> None:
    given = trained(4)
    ours = initialize(NewHead(), given, source=True)
    assert all(torch.equal(tensor, given[name]) for name, tensor in ours.items())


def test_an_unexpected_tensor_is_rejected() -> None:
    with pytest.raises(WeightsMismatch, match=r"encoder\.weight"):
        initialize(UnknownTensor(), trained(4))
