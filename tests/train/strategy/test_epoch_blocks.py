"""Each block of data is used once per epoch, under any worker failures."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.runtime.strategy.batch_assignment import Blocks, Span


@given(per_epoch=st.integers(1, 20), seed=st.integers(0, 2**32), workers=st.integers(1, 8), steps=st.integers(1, 9))
def test_every_block_is_used_exactly_once_however_rounds_close(
    per_epoch: int, seed: int, workers: int, steps: int
) -> None:
    """Also if workers finish only some of their blocks."""
    random = Random(seed)
    blocks = Blocks(per_epoch)
    used: list[int] = []
    work_id = 0
    total = 2 * per_epoch
    while not blocks.all_used(total):
        out = {}
        for _ in range(workers):
            out[work_id] = numbers(blocks.take(work_id, steps, below=total))
            assert len(out[work_id]) == steps or out[work_id][-1] < total
            work_id += 1
        lost = [work for work in out if random.random() < 0.2]
        for work in lost:
            assert blocks.release(work) == out.pop(work)[0]
        counted = random.sample(sorted(out), random.randint(0, len(out)))
        done = {work: random.randint(1, steps) for work in counted}
        blocks.use(done)
        used += [number for work in counted for number in out[work][: done[work]]]
    assert len(used) == len(set(used)) == blocks.used
    assert set(range(total)) <= set(used)
    assert blocks.in_flight == {}


def numbers(spans: Sequence[Span]) -> list[int]:
    return [number for first, end in spans for number in range(first, end)]


@given(per_epoch=st.integers(1, 50))
def test_blocks_are_handed_out_lowest_first(per_epoch: int) -> None:
    blocks = Blocks(per_epoch)
    assert [numbers(blocks.take(work)) for work in range(5)] == [[0], [1], [2], [3], [4]]
    blocks.use({3: 1, 1: 1})
    assert [numbers(blocks.take(work, 2)) for work in range(5, 7)] == [[0, 2], [4, 5]]


def test_blocks_are_numbered_within_their_epoch() -> None:
    assert Blocks(5).split_by_epoch([Span(3, 4), Span(8, 16)]) == [(0, 3, 1), (1, 3, 2), (2, 0, 5), (3, 0, 1)]


@given(blocks=st.integers(1, 100_000), per_epoch=st.integers(1, 1000), times=st.integers(1, 100))
def test_epochs_that_end_on_a_block_boundary_get_no_extra_block(blocks: int, per_epoch: int, times: int) -> None:
    assert Blocks(per_epoch).count_in_epochs(blocks / per_epoch) == blocks
    assert Blocks(per_epoch).count_in_epochs(times * (blocks / per_epoch)) == times * blocks


@given(per_epoch=st.integers(1, 1000), whole=st.integers(0, 100), part=st.floats(0.01, 0.99))
def test_a_partially_covered_last_block_is_included(per_epoch: int, whole: int, part: float) -> None:
    assert Blocks(per_epoch).count_in_epochs((whole + part) / per_epoch) == whole + 1


def test_the_hash_depends_on_the_order_of_blocks() -> None:
    one, other = Blocks(4), Blocks(4)
    for blocks, order in ((one, [0, 1]), (other, [1, 0])):
        for work in (0, 1):
            blocks.take(work)
        blocks.use(dict.fromkeys(order, 1))
    assert one.order != other.order
    assert len(one.order) == 64


def test_blocks_in_flight_count_as_unused() -> None:
    blocks = Blocks(2)
    blocks.take(0)
    blocks.take(1)
    blocks.take(2)
    assert not blocks.all_used(2)
    blocks.use({1: 1, 2: 1})
    assert not blocks.all_used(2)
    blocks.take(3)
    blocks.use({3: 1})
    assert blocks.all_used(3)
