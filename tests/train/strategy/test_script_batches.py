"""A script's epoch uses each batch once, whichever ranks are late, lost or new."""

import random

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from ripieno.errors import LoopError
from ripieno.orchestrator.scripts.loading.batch_dealing import Dealer
from ripieno.orchestrator.scripts.loading.batch_loading import BatchLoader


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.slow
def test_an_epoch_uses_each_batch_once(is_full):
    for seed in range(300):
        chance = random.Random(seed)
        size, accumulation, prefetch = chance.randint(2, 6), chance.randint(1, 4), chance.choice([0, 2, 8])
        accumulation = accumulation if is_full else 1  # `select_steps` skips ranks only without accumulation
        dealer, length, used = Dealer(size, range(size)), accumulation * chance.randint(1, 12), []
        dealer.begin_pass(length, 0, 0, is_whole=True)
        while dealer.has_next(is_whole=True):
            dealer.draw(0, prefetch)
            if len(dealer.drawn) < accumulation:
                continue
            ranks = counted = begun = list(dealer.drawn[0])
            assert ranks, seed
            if not is_full:
                begun = chance.sample(ranks, chance.randint(1, len(ranks)))
                counted = begun[: chance.randint(1, len(begun))]
                ranks = [rank for rank in range(size) if rank in begun or chance.random() < 0.8]
            used += [(drawn[rank][1], rank) for drawn in dealer.drawn for rank in counted if rank in drawn]
            dealer.commit(ranks, counted, begun)
        assert sorted(block for block, _ in used) == list(range(length * size)), seed
        assert not is_full or used == [(block, block % size) for block in range(length * size)], seed


def test_epochs_of_fixed_length_go_on_where_the_last_fell_short():
    dealer, used = Dealer(2, range(2)), set()
    for epoch in range(3):
        dealer.begin_pass(20, epoch, 0, is_whole=False)
        while dealer.has_next(is_whole=False):
            used.add((dealer.draw(0, 0) + dealer.offset) % 40)
            dealer.commit([0, 1], [0], [0, 1])
        assert dealer.iterations == 20
    assert len(used) >= 38


class Unseeded(DistributedSampler):
    def __iter__(self):
        return iter(self.shuffle(len(self.dataset))[self.rank :: self.num_replicas])


def test_a_sampler_with_the_global_generator_gives_disjoint_shards():
    sampler = Unseeded(range(24), 3, 1, lambda size: torch.randperm(size).tolist())
    shards = BatchLoader(DataLoader(range(24), 2, sampler=sampler), 3).list_shards(0, 0)
    assert sorted(index for shard in shards for batch in shard for index in batch) == list(range(24))
    sampler.shuffle = lambda size: random.sample(range(size), size)
    with pytest.raises(LoopError, match="set_epoch"):
        BatchLoader(DataLoader(range(24), 2, sampler=sampler), 3).list_shards(0, 0)
