"""Sums on several cores: the same bits as on one."""

from __future__ import annotations

from functools import partial
from unittest.mock import Mock

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from ripieno.trainers.tensors import thread_pools
from ripieno.trainers.tensors.deterministic_sums import CHUNK, squared_norm, weighted_mean


@given(count=st.integers(0, 10**8), cores=st.integers(1, 64))
def test_ranges_cover_each_element_once_in_order_and_are_chunk_aligned(count: int, cores: int) -> None:
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(thread_pools, "_count_cores", lambda: cores)
        ranges = thread_pools.map_ranges(count, CHUNK, lambda start, end: (start, end))
    assert [start for start, _ in ranges] == [0, *(end for _, end in ranges[:-1])]
    assert ranges[-1][1] == count
    assert all(start % CHUNK == 0 for start, _ in ranges)
    assert len(ranges) == max(1, min(cores, count // thread_pools.MIN_ELEMENTS_PER_THREAD))


def test_sums_are_the_same_bits_on_any_number_of_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    torch.manual_seed(0)
    tensors = [torch.randn(3 * thread_pools.MIN_ELEMENTS_PER_THREAD + 12_345) for _ in range(18)]
    means, norms = [], set()
    for cores in (1, 2, 3):
        monkeypatch.setattr(thread_pools, "_count_cores", lambda cores=cores: cores)
        means.append(weighted_mean(tensors, [float(number + 1) for number in range(18)]))
        norms.add(squared_norm(means[-1]))
    assert torch.equal(means[0], means[1])
    assert torch.equal(means[0], means[2])
    assert len(norms) == 1


def test_an_error_on_another_thread_is_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thread_pools, "_count_cores", lambda: 2)
    with pytest.raises(RuntimeError, match="size of tensor"):
        weighted_mean(
            [torch.zeros(2 * thread_pools.MIN_ELEMENTS_PER_THREAD), torch.zeros(thread_pools.MIN_ELEMENTS_PER_THREAD)],
            [1.0, 1.0],
        )


@given(sizes=st.lists(st.integers(0, 9), max_size=20), more=st.integers(0, 30))
def test_prefetching_fills_the_size_budget(sizes: list[int], more: int) -> None:
    """A mock pool counts the submitted calls, so no thread is needed."""
    budget, pool = max(sizes, default=0) + more, Mock()
    pool.submit.side_effect = lambda do, item: Mock(result=partial(do, item))
    seen = []
    for number in thread_pools.map_with_prefetch(pool, int, dict(enumerate(sizes)), budget):
        submitted = pool.submit.call_count
        assert sum(sizes[number:submitted]) <= budget
        assert submitted == len(sizes) or sum(sizes[number : submitted + 1]) > budget
        seen.append(number)
    assert seen == [*range(len(sizes))]
