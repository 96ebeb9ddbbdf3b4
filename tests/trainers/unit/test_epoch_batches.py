"""The blocks of an epoch partition it, on any worker."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.runtime.strategy.batch_assignment import count_blocks_per_epoch
from ripieno.trainers.errors import BlockMissing
from ripieno.trainers.training.epoch_batches import (
    KeyedPermutation,
    count_blocks,
    count_kept_samples,
    get_block,
    make_permutation,
    split_into_batches,
    truncate_order,
)

samples_ = st.integers(1, 300)
batch_sizes = st.integers(1, 70)
seeds = st.integers(0, 2**63 - 1)


@given(samples_, batch_sizes, seeds, st.integers(0, 1000))
def test_the_blocks_of_an_epoch_hold_each_sample_once(samples: int, batch_size: int, seed: int, epoch: int) -> None:
    order = make_permutation(samples, seed, epoch)
    blocks = [get_block(order, block, batch_size) for block in range(count_blocks(samples, batch_size))]
    assert sorted(torch.cat(blocks).tolist()) == list(range(samples))
    assert {len(block) for block in blocks[:-1]} <= {batch_size}
    assert len(blocks[-1]) <= batch_size + 1
    assert 1 not in map(len, blocks) or batch_size == 1 or samples == 1  # batch normalisation cannot train on one


@given(samples_, batch_sizes)
def test_drop_last_drops_less_than_a_batch(samples: int, batch_size: int) -> None:
    order = make_permutation(samples, 0, 0)
    used = truncate_order(order, batch_size, drop_last=True)
    assert torch.equal(truncate_order(order, batch_size, drop_last=False), order)
    assert torch.equal(used, order[: len(used)])
    assert len(used) == count_kept_samples(samples, batch_size, True)
    if samples >= batch_size:
        assert {len(batch) for batch in split_into_batches(used, batch_size)} == {batch_size}
        assert samples - len(used) < batch_size
    else:
        assert len(used) == samples  # all there is


@given(samples_, batch_sizes, st.booleans())
def test_engine_and_workers_count_the_same_blocks(samples: int, batch_size: int, drop_last: bool) -> None:
    block_count = count_blocks(count_kept_samples(samples, batch_size, drop_last), batch_size)
    assert count_blocks_per_epoch(samples, batch_size, drop_last) == block_count


@given(samples_, batch_sizes, seeds)
def test_there_is_no_block_after_the_last(samples: int, batch_size: int, seed: int) -> None:
    with pytest.raises(BlockMissing):
        get_block(make_permutation(samples, seed, 0), count_blocks(samples, batch_size), batch_size)


@given(seeds, st.integers(0, 1000))
def test_an_epochs_order_depends_on_seed_and_epoch_alone(seed: int, epoch: int) -> None:
    order = make_permutation(50, seed, epoch).clone()
    torch.rand(3)
    make_permutation.cache_clear()
    assert torch.equal(make_permutation(50, seed, epoch), order)
    assert not torch.equal(make_permutation(50, seed, epoch + 1), order)


def test_the_order_of_a_seed_never_changes() -> None:
    """A journal names blocks by number, so a different order would break the replay of old runs."""
    assert make_permutation(10, 0, 0).tolist() == [1, 5, 3, 2, 8, 4, 6, 0, 9, 7]


@pytest.mark.parametrize("samples", [1, 2, 7, 100, 101, 65_537])
def test_a_keyed_permutation_has_each_index_once_however_it_is_sliced(samples: int) -> None:
    order = KeyedPermutation(samples, 3)
    blocks = torch.cat([get_block(order, block, 999) for block in range(count_blocks(samples, 999))])
    assert torch.equal(blocks, order[torch.arange(samples)])
    assert torch.equal(blocks.sort().values, torch.arange(samples))


def test_a_keyed_permutation_of_a_huge_dataset_is_uniform_and_depends_on_its_seed() -> None:
    first, other = (KeyedPermutation(10**15, seed)[:20_001].double() / 10**15 for seed in (0, 1))
    assert first.histc(10, 0, 1).tolist() == pytest.approx([2000] * 10, rel=0.1)
    assert torch.corrcoef(torch.stack([first[1:], first[:-1], other[1:]])).triu(1).abs().max() < 0.03
