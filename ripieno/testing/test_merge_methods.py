"""Contract tests for every registered merge method."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import permutations
from math import prod

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from ripieno.trainers import fingerprint
from ripieno.trainers.merging import METHODS, MergeMethod
from ripieno.trainers.merging.errors import MethodNeeds, MethodUnknown, OptionInvalid
from ripieno.trainers.merging.method_interface import Options
from ripieno.trainers.merging.methods import get_method
from ripieno.trainers.merging.single_tensor_merge import TensorOrigin, merge_tensor

ORDERED = {"slerp", "nuslerp", "lawa", "ema"}
"""Methods that depend on the order of their sources."""

IDEMPOTENT_METHODS: dict[str, Options] = {
    "uniform": {},
    "slerp": {"t": 0.3},
    "nuslerp": {},
    "karcher": {},
    "lawa": {},
    "ema": {},
    "wise_ft": {"alpha": 1.0},
    "ties": {"density": 1.0},
    "della": {"density": 1.0},
    "sce": {},
    "model_stock": {},
}
"""Methods, with options, that return a model unchanged when merging copies of it."""


DTYPES = [torch.float32, torch.float64, torch.bfloat16, torch.float16]

ENDPOINT_OPTIONS: dict[str, Sequence[Options]] = {
    "slerp": ({"t": 0.0}, {"t": 1.0}),
    "task_arithmetic": ({"alpha": 0.0},),
}
"""Options at which a method returns one of its inputs."""

SHAPES = [(), (1,), (7,), (5, 3), (3, 5), (4, 2, 3, 3)]


@pytest.fixture(params=sorted(METHODS), scope="module")
def method(request: pytest.FixtureRequest) -> MergeMethod:
    return METHODS[request.param]


def generate_inputs(
    method: MergeMethod, seed: int, shape: Sequence[int], count: int = 3
) -> tuple[Tensor | None, list[Tensor]]:
    """Generate a base, if the method needs one, and as close to `count` sources as the method allows."""
    generator = torch.Generator().manual_seed(seed)
    base = torch.randn(list(shape), generator=generator)
    count = max(method.fewest, min(count, method.most or count))
    sources = [base + 0.1 * torch.randn(list(shape), generator=generator) for _ in range(count)]
    return (base if method.needs_base else None), sources


def cast_inputs(
    base: Tensor | None, sources: Sequence[Tensor], dtype: torch.dtype
) -> tuple[Tensor | None, list[Tensor]]:
    return (None if base is None else base.to(dtype)), [source.to(dtype) for source in sources]


def find_neighbors(tensor: Tensor) -> list[Tensor]:
    """Return the adjacent floats of each element, away from zero and toward it."""
    codes = tensor.view(torch.int16 if tensor.dtype.itemsize == 2 else torch.int32)
    return [(codes + step).view(tensor.dtype) for step in (1, -1)]


def run_merge(
    method: MergeMethod, base: Tensor | None, sources: Sequence[Tensor], options: Options | None = None
) -> Tensor:
    return merge_tensor(method, method.options(options or {}), "weight", base, sources)[0]


@given(seed=st.integers(0, 2**32), shape=st.sampled_from(SHAPES))
def test_the_merge_has_the_shape_and_dtype_of_its_inputs(
    method: MergeMethod, seed: int, shape: tuple[int, ...]
) -> None:
    for dtype in DTYPES:
        base, sources = cast_inputs(*generate_inputs(method, seed, shape), dtype)
        tensor = run_merge(method, base, sources)
        assert (tuple(tensor.shape), tensor.dtype) == (shape, dtype)
        assert bool(tensor.isfinite().all())


@given(seed=st.integers(0, 2**32), shape=st.sampled_from(SHAPES), dtype=st.sampled_from(DTYPES))
def test_inputs_are_neither_modified_nor_aliased(
    method: MergeMethod, seed: int, shape: tuple[int, ...], dtype: torch.dtype
) -> None:
    base, sources = cast_inputs(*generate_inputs(method, seed, shape), dtype)
    given_tensors = [*sources, *([] if base is None else [base])]
    before = [fingerprint({"": tensor}) for tensor in given_tensors]
    for option in ({}, *ENDPOINT_OPTIONS.get(method.name, ())):
        tensor = run_merge(method, base, sources, option)
        assert [fingerprint({"": tensor}) for tensor in given_tensors] == before
        owners = {other.untyped_storage().data_ptr() for other in given_tensors}
        assert tensor.untyped_storage().data_ptr() not in owners or prod(shape) == 0


@given(seed=st.integers(0, 2**32), shape=st.sampled_from(SHAPES))
def test_equal_inputs_give_equal_bits(method: MergeMethod, seed: int, shape: tuple[int, ...]) -> None:
    base, sources = generate_inputs(method, seed, shape)
    assert torch.equal(run_merge(method, base, sources), run_merge(method, base, sources))


@given(seed=st.integers(0, 2**32), shape=st.sampled_from(SHAPES))
def test_the_order_of_the_sources_changes_nothing(method: MergeMethod, seed: int, shape: tuple[int, ...]) -> None:
    if method.name in ORDERED:
        pytest.skip("its sources are ordered")
    base, sources = generate_inputs(method, seed, shape)
    first, *others = [run_merge(method, base, list(order)) for order in permutations(sources)]
    for other in others:
        torch.testing.assert_close(other, first, rtol=1e-6, atol=1e-6)


@given(seed=st.integers(0, 2**32), shape=st.sampled_from(SHAPES))
def test_a_frozen_tensor_is_unchanged_bit_for_bit(method: MergeMethod, seed: int, shape: tuple[int, ...]) -> None:
    base, sources = generate_inputs(method, seed, shape)
    frozen = sources[0]
    tensor, treatment = merge_tensor(
        method,
        method.options({}),
        "weight",
        None if base is None else frozen.clone(),
        [frozen.clone() for _ in sources],
    )
    assert torch.equal(tensor, frozen)
    assert treatment is TensorOrigin.ALIKE


@given(seed=st.integers(0, 2**32), shape=st.sampled_from(SHAPES))
def test_merging_copies_of_a_model_returns_it(method: MergeMethod, seed: int, shape: tuple[int, ...]) -> None:
    if method.name not in IDEMPOTENT_METHODS:
        pytest.skip("the method sums or rescales task vectors")
    base, sources = generate_inputs(method, seed, shape)
    tensor = run_merge(method, base, [sources[0].clone() for _ in sources], IDEMPOTENT_METHODS[method.name])
    torch.testing.assert_close(tensor, sources[0], rtol=1e-6, atol=1e-7)


@given(seed=st.integers(0, 2**32), dtype=st.sampled_from([torch.float32, torch.bfloat16, torch.float16]))
def test_the_result_equals_the_float64_merge_rounded_once(method: MergeMethod, seed: int, dtype: torch.dtype) -> None:
    base, sources = cast_inputs(*generate_inputs(method, seed, (40, 50)), dtype)
    exact = run_merge(method, *cast_inputs(base, sources, torch.float64))
    tensor = run_merge(method, base, sources)
    distance = (tensor.double() - exact).abs()
    for neighbor in find_neighbors(tensor):
        farther = distance > (neighbor.double() - exact).abs() * (1 + 1e-9)  # the neighbor of 0 toward zero is NaN
        assert not bool(farther.any())


def test_integers_are_copied_and_statistics_averaged_whatever_the_method(method: MergeMethod) -> None:
    base, sources = generate_inputs(method, 3, (4,))
    counts = [torch.tensor(number) for number in range(len(sources))]
    tensor, treatment = merge_tensor(method, method.options({}), "n", None if base is None else torch.tensor(9), counts)
    assert (int(tensor), treatment) == (0 if base is None else 9, TensorOrigin.COPIED)
    variances = [torch.full((4,), float(number)) for number in range(len(sources))]
    start = None if base is None else torch.full((4,), 5.0)
    tensor, treatment = merge_tensor(method, method.options({}), "bn.running_var", start, variances)
    assert treatment is TensorOrigin.AVERAGED
    assert torch.allclose(tensor, torch.stack(variances).mean(0))


def test_default_options_are_valid(method: MergeMethod) -> None:
    defaults = method.options({})
    assert defaults.keys() == method.schema.keys()
    assert method.options(defaults) == defaults


def test_an_unknown_option_is_rejected_by_name(method: MergeMethod) -> None:
    with pytest.raises(OptionInvalid, match=rf"{method.name}\.alhpa: unknown"):
        method.options({"alhpa": 1.0})


@pytest.mark.parametrize("value", ["many", float("nan"), float("inf"), None, [0.5], 1e9])
def test_an_invalid_option_value_is_rejected(method: MergeMethod, value: object) -> None:
    for option in method.schema:
        with pytest.raises(OptionInvalid, match=rf"{method.name}\.{option}: "):
            method.options({option: value})


def test_too_few_sources_or_a_missing_base_are_rejected(method: MergeMethod) -> None:
    method.require_sources(max(method.fewest, 2), with_base=True)
    with pytest.raises(MethodNeeds, match=rf"{method.name} needs (at least|exactly) "):
        method.require_sources(method.fewest - 1, with_base=True)
    if method.needs_base:
        with pytest.raises(MethodNeeds, match=rf"{method.name} needs a base"):
            method.require_sources(2, with_base=False)


def test_the_method_cites_its_paper(method: MergeMethod) -> None:
    assert method.source.startswith(("arXiv:", "doi:"))


def test_a_misspelled_method_suggests_the_nearest_name() -> None:
    with pytest.raises(MethodUnknown, match="'tise' is not a merge method; did you mean 'ties'"):
        get_method("tise")
