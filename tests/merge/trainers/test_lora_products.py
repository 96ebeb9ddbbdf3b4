"""LoRA adapters are merged by their product BA."""

from __future__ import annotations

import pytest
import torch

from ripieno.trainers.merging import InMemory, Plan, get_method, merge_by_products

A, B = "q.lora_A.default.weight", "q.lora_B.default.weight"


def adapter(name: str, seed: int, rank: int = 2, used: int = 2) -> InMemory:
    """Return an adapter in which only `used` of its rank's components are nonzero."""
    rng = torch.Generator().manual_seed(seed)
    a, b = torch.randn(rank, 5, generator=rng), torch.randn(4, rank, generator=rng)
    b[:, used:] = 0
    return InMemory(name, {A: a, B: b, "bias": torch.randn(3, generator=rng)})


def merged(*sources: InMemory, method: str = "uniform") -> dict[str, torch.Tensor]:
    chosen = get_method(method)
    return dict(merge_by_products(Plan(chosen, chosen.options({}), sources)))


def added(tensors: dict[str, torch.Tensor]) -> torch.Tensor:
    return tensors[B] @ tensors[A]


def test_the_mean_of_adapters_is_the_mean_of_their_products() -> None:
    one, other = adapter("one", 1, used=1), adapter("other", 2, used=1)
    found = merged(one, other)
    torch.testing.assert_close(added(found), (added(dict(one.tensors)) + added(dict(other.tensors))) / 2)
    torch.testing.assert_close(found["bias"], (one.tensors["bias"] + other.tensors["bias"]) / 2)
    assert {name: tensor.shape for name, tensor in found.items()} == {n: t.shape for n, t in one.tensors.items()}


def test_a_product_above_the_rank_keeps_its_top_singular_vectors() -> None:
    one, other = adapter("one", 1), adapter("other", 2)
    whole = (added(dict(one.tensors)) + added(dict(other.tensors))) / 2
    left_out = torch.linalg.svdvals(whole)[2:].square().sum().sqrt()
    assert (added(merged(one, other)) - whole).norm() == pytest.approx(float(left_out), rel=1e-4)


def test_factors_are_merged_directly_if_one_is_shared() -> None:
    one = adapter("one", 1)
    other = InMemory("other", {**one.tensors, B: one.tensors[B] * 3})
    found = merged(one, other)
    assert torch.equal(found[A], one.tensors[A])
    torch.testing.assert_close(found[B], one.tensors[B] * 2)
