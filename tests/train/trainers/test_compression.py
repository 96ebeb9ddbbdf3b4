"""The contract suite for every registered codec, and the compression ratio of each."""

from math import prod

import pytest
import torch
from hypothesis import assume, given
from hypothesis import strategies as st

from ripieno.testing.test_codecs import *  # noqa: F403
from ripieno.testing.test_codecs import encode_vector
from ripieno.trainers.gradient_compression import make_codec
from ripieno.trainers.gradient_compression.chunked_encoding import describe_codes
from ripieno.trainers.gradient_compression.codec_interface import Shapes
from ripieno.trainers.gradient_compression.low_rank import count_encoded_elements, split_into_matrices


@pytest.mark.parametrize(("name", "most"), [("int8", 0.27), ("int4", 0.14), ("top_k", 0.03), ("subspace", 0.03)])
def test_compressed_size_of_a_million_elements(name: str, most: float) -> None:
    codes = describe_codes(make_codec({"name": name}), 1_000_001)
    assert sum(code.nbytes for code in codes.values()) <= most * 4_000_004


@given(
    shapes=st.lists(st.lists(st.integers(0, 70), max_size=3).map(tuple), max_size=9).map(tuple),
    more=st.integers(0, 1),
    fraction=st.floats(1e-3, 1),
)
def test_matrices_cover_all_elements_once_and_fit_the_budget(shapes: Shapes, more: int, fraction: float) -> None:
    size = sum(prod(shape) for shape in shapes) + more
    assume(size)
    vector, found = torch.arange(1.0, size + 1), torch.zeros(size)
    cost = 0
    for matrix in split_into_matrices(shapes, size, fraction):
        matrix.write(matrix.read(vector), found)
        assert 1 <= matrix.directions <= min(matrix.height, matrix.width)
        cost += matrix.directions * (matrix.height + matrix.width)
    assert torch.equal(found, vector)
    assert cost <= count_encoded_elements(size, fraction)


def test_a_low_rank_matrix_is_encoded_without_loss() -> None:
    """The gradients of wide layers are nearly low-rank."""
    shapes = ((300, 200), (300,), (200, 300))
    codec = make_codec({"name": "subspace"}).fitted(lambda: shapes)
    matrix = torch.randn(300, 2) @ torch.randn(2, 200)
    vector = torch.cat([matrix.view(-1), torch.randn(300), 1e-3 * matrix.T.reshape(-1)])
    codes, lost = encode_vector(codec, vector)
    assert lost.norm() < 0.01 * vector.norm()
    assert lost[-60_000:].norm() < 0.01 * vector[-60_000:].norm()
    assert codes["factors"].shape == describe_codes(make_codec({"name": "subspace"}), len(vector))["factors"].shape
