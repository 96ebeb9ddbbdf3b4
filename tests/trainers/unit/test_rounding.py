"""Values are rounded once, to the nearest value of the narrower dtype, with ties to even."""

from __future__ import annotations

from fractions import Fraction

import numpy as np
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from ripieno.trainers.tensors.deterministic_sums import weighted_mean
from ripieno.trainers.tensors.float64_downcasting import CHUNK, round_to_dtype

numbers = st.floats(allow_nan=True, allow_infinity=True) | st.floats(-8, 8) | st.floats(-1e-4, 1e-4)
offsets = st.integers(-3, 3).map(lambda steps: steps * 2.0**-40)


def bits(tensor: Tensor) -> list[int]:
    return tensor.reshape(-1).view(torch.int16).tolist()


@given(st.lists(numbers, min_size=1, max_size=20))
def test_half_precision_rounding_equals_numpys(values: list[float]) -> None:
    wide = torch.tensor(values, dtype=torch.float64)
    with np.errstate(over="ignore"):
        expected = torch.from_numpy(wide.numpy().astype(np.float16))
    numeric = ~wide.isnan()
    assert bits(round_to_dtype(wide, torch.float16)[numeric]) == bits(expected[numeric])
    assert bool(round_to_dtype(wide, torch.float16)[~numeric].isnan().all())


@given(st.integers(0x0001, 0x7F7E), st.sampled_from([0, 0.25, 0.5, 0.75]), offsets, st.sampled_from([-1, 1]))
def test_bfloat16_rounds_to_nearest_with_ties_to_even(code: int, share: float, offset: float, sign: int) -> None:
    low, high = (Fraction(float(torch.tensor(n, dtype=torch.int16).view(torch.bfloat16))) for n in (code, code + 1))
    wide = float(low + (high - low) * (Fraction(share) + Fraction(offset)))
    below, above = Fraction(wide) - low, high - Fraction(wide)
    expected = code if (below, code % 2) < (above, (code + 1) % 2) else code + 1
    if below < 0:
        return  # the offset left this interval
    assert bits(round_to_dtype(torch.tensor([sign * wide], dtype=torch.float64).abs(), torch.bfloat16)) == [expected]


def test_going_through_float32_would_round_twice() -> None:
    """Just above the midpoint the upper neighbor is nearest, but rounding through float32 makes it a tie."""
    wide = torch.full((CHUNK + 3,), 1 + 2.0**-8 + 2.0**-40, dtype=torch.float64)
    assert round_to_dtype(wide, torch.bfloat16).tolist() == [1 + 2.0**-7] * len(wide)
    assert wide.float().bfloat16().tolist() == [1.0] * len(wide)


@given(st.lists(st.integers(0, 0x7F00), min_size=2, max_size=5))
def test_a_mean_of_bfloat16_tensors_is_the_exact_one_rounded_once(codes: list[int]) -> None:
    tensors = [torch.tensor([code], dtype=torch.int16).view(torch.bfloat16) for code in codes]
    mean = weighted_mean(tensors, [1.0] * len(tensors))
    exact = sum(Fraction(float(tensor)) for tensor in tensors) / len(tensors)
    code = bits(mean)[0]
    near = [torch.tensor(n, dtype=torch.int16).view(torch.bfloat16) for n in (code - 1, code, code + 1) if n >= 0]
    least = min(abs(Fraction(float(other)) - exact) for other in near)
    assert abs(Fraction(float(mean)) - exact) <= least * (1 + Fraction(1e-9))
