"""Deterministic means and norms, against exact and float64 arithmetic."""

from __future__ import annotations

from fractions import Fraction
from math import isnan

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from ripieno.trainers.aggregation.model_averaging import average_buffer, average_buffers_into
from ripieno.trainers.tensors.deterministic_sums import (
    CHUNK,
    squared_distance,
    squared_norm,
    step_statistics,
    sum_squares,
    weighted_mean,
)

SIZES = [1, 5, CHUNK, CHUNK + 1, 2 * CHUNK + 3]


def normal(size: int, seed: int, dtype: torch.dtype = torch.float32) -> Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(seed)).to(dtype)


@given(
    st.lists(st.floats(width=32, allow_nan=False, allow_infinity=False), min_size=1, max_size=20),
    st.integers(1, 10**6),
    st.sampled_from([torch.float32, torch.float64, torch.bfloat16, torch.float16]),
)
def test_a_single_tensor_is_returned_bit_for_bit(numbers: list[float], samples: int, dtype: torch.dtype) -> None:
    tensor = torch.tensor(numbers).to(dtype)
    mean = weighted_mean([tensor], [samples])
    assert mean.dtype == dtype
    assert bytes(mean.view(torch.uint8).tolist()) == bytes(tensor.view(torch.uint8).tolist())


@given(
    st.lists(st.tuples(st.floats(-1e3, 1e3, width=32), st.integers(1, 1000)), min_size=1, max_size=40),
)
def test_the_mean_is_the_exact_one_rounded_to_the_dtype(pairs: list[tuple[float, int]]) -> None:
    mean = weighted_mean([torch.tensor([number]) for number, _ in pairs], [samples for _, samples in pairs])
    total = sum(samples for _, samples in pairs)
    exact = sum((Fraction(number) * samples for number, samples in pairs), Fraction()) / total
    largest = max(abs(number) for number, _ in pairs)
    half_spacing = max(abs(exact) * Fraction(2) ** -24, Fraction(2) ** -150)  # of float32, subnormal numbers included
    assert abs(Fraction(mean.item()) - exact) <= half_spacing + Fraction(largest) * Fraction(1e-13)


@pytest.mark.parametrize("exponents", [(0, 4), (0, 254), (100, 140), (252, 255)])
def test_the_float32_mean_of_a_pair_has_the_bits_of_the_float64_one(exponents):
    """The ranges are subnormal, wide, ordinary, and so high that sums overflow after the first chunk."""
    generator = torch.Generator().manual_seed(0)
    bits = torch.randint(exponents[0] << 23, exponents[1] << 23, (2, 2 * CHUNK + 3), generator=generator)
    pair = bits.int().view(torch.float32) * (torch.randint(2, bits.shape, generator=generator) * 2 - 1)
    pair[:, :CHUNK].clamp_(-1e38, 1e38)
    pair[:, :2] = torch.tensor([[-0.0, torch.inf], [-0.0, 1.0]])
    expected = (pair[0].double() * 0.5 + pair[1].double() * 0.5).float()
    assert torch.equal(weighted_mean(list(pair), [8, 8]).view(torch.int32), expected.view(torch.int32))


@pytest.mark.parametrize("magnitude", [1.0, 1e-30, 1e30])
def test_the_rough_sum_of_many_tensors_squares_has_five_digits(magnitude):
    tensors = [normal(size, size) * magnitude for size in [0, 20_000, *SIZES]]
    expected = sum(float(tensor.double().square().sum()) for tensor in tensors)
    assert sum_squares(tensors, rough=True) == pytest.approx(expected, rel=1e-5, abs=0)
    tensors[2][0] = torch.nan
    assert isnan(sum_squares(tensors, rough=True))


@pytest.mark.parametrize("samples", [[4], [4, 4], [1, 2, 4]])
def test_buffers_that_are_averaged_together_have_the_bits_of_separate_ones(samples):
    def draw(seed):
        half = normal(7, seed, torch.bfloat16)
        floats = {f"float{size}": normal(size, seed + size) for size in (0, 1, 5, CHUNK)}
        return {**floats, "half": half, "matrix": normal(6, seed).view(2, 3), "count": torch.tensor(seed + 1)}

    values = [draw(seed) for seed in range(len(samples))]
    out = {name: torch.empty_like(tensor) for name, tensor in values[0].items()}
    average_buffers_into(out, values, samples)
    for name, mean in out.items():
        assert torch.equal(mean, average_buffer(name, [value[name] for value in values], samples))


@pytest.mark.parametrize("count", [2, 16, 17, 40])
@pytest.mark.parametrize("size", SIZES)
def test_partial_sums_of_sixteen_are_added_in_order(count: int, size: int) -> None:
    tensors = [normal(size, seed) for seed in range(count)]
    samples = [1.0 + seed for seed in range(count)]
    total = sum(samples)
    blocks = []
    for start in range(0, count, 16):
        terms = [tensors[i].double() * (samples[i] / total) for i in range(start, min(start + 16, count))]
        partial = terms[0]
        for term in terms[1:]:
            partial = partial + term
        blocks.append(partial)
    expected = blocks[0]
    for block in blocks[1:]:
        expected = expected + block
    assert torch.equal(weighted_mean(tensors, samples), expected.float())


def test_the_mean_keeps_shape_and_leaves_its_inputs_alone() -> None:
    tensors = [normal(12, seed).view(3, 4) for seed in range(3)]
    before = [tensor.clone() for tensor in tensors]
    assert weighted_mean(tensors, [1, 2, 3]).shape == (3, 4)
    assert all(torch.equal(tensor, copy) for tensor, copy in zip(tensors, before, strict=True))


@pytest.mark.parametrize("size", SIZES)
def test_norms_and_distances_are_those_of_float64(size: int) -> None:
    one, other, third = (normal(size, seed) for seed in range(3))
    a, b, c = one.double(), other.double(), third.double()
    assert squared_norm(one) == pytest.approx(a.dot(a).item(), rel=1e-12)
    assert squared_distance(one, other) == pytest.approx((a - b).dot(a - b).item(), rel=1e-12)
    expected = ((b - c).dot(b - c).item(), a.dot(b - c).item())
    assert step_statistics(one, other, third) == pytest.approx(expected, rel=1e-9)


@pytest.mark.parametrize("bad", [float("nan"), float("inf"), float("-inf")])
def test_one_non_finite_element_makes_the_norm_non_finite(bad: float) -> None:
    tensor = torch.zeros(CHUNK + 7)
    tensor[CHUNK + 3] = bad
    assert not squared_norm(tensor) < float("inf")
    assert not squared_norm(tensor, rough=True) < float("inf")


@pytest.mark.parametrize("magnitude", [0.0, 1e-30, 1e-12, 1.0, 1e30])
def test_an_approximate_norm_is_accurate_to_five_digits(magnitude: float) -> None:
    tensor = normal(3 * CHUNK + 5, 0) * magnitude
    assert squared_norm(tensor, rough=True) == pytest.approx(squared_norm(tensor), rel=1e-5, abs=0)


@pytest.mark.parametrize("count", [2, 4, 16])
def test_the_mean_of_equal_batches_has_the_bits_of_scaling_each_term(count):
    generator = torch.Generator().manual_seed(count)
    exponents = torch.randint(-149, 127, (count, 70_001), generator=generator)
    tensors = list(torch.ldexp(torch.randn(count, 70_001, generator=generator).double(), exponents).float())
    for tensor in tensors:
        tensor[:3] = torch.tensor([-0.0, 3.4e38, 1e-45])
    expected = tensors[0].double() / count
    for tensor in tensors[1:]:
        expected += tensor.double() / count
    found, finite = weighted_mean(tensors, [8.0] * count), ~expected.isnan()
    assert torch.equal(found[finite].view(torch.int32), expected.float()[finite].view(torch.int32))
