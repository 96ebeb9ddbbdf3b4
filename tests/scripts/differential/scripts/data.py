"""Padded sequences and their loaders, in the variants of the dimension "loader"."""

import random
from dataclasses import dataclass
from itertools import islice

import torch
from torch.utils.data import DataLoader, DistributedSampler, default_collate

VOCABULARY = 12
LENGTH = 4
PADDING = -100
BATCH_SIZE = 2
ACCUMULATE = 3
EPOCH_STEPS = 4
EPOCHS = 2
COSTS = random.Random(0).choices([1, 2, 30], [5, 2, 1], k=1000)


@dataclass
class Document:
    fields: dict


class ShiftingLoader(DataLoader):
    def __iter__(self):
        for batch in super().__iter__():
            yield batch | {"input_ids": (batch["input_ids"] + 1) % VOCABULARY}


class StatefulLoader(DataLoader):
    """Continues at a saved position, like torchdata's StatefulDataLoader."""

    _position = 0
    _first = 0

    def __iter__(self):
        self._position = self._first
        self._first = 0
        for batch in islice(super().__iter__(), self._position, None):
            self._position += 1
            yield batch

    def state_dict(self):
        return {"position": self._position}

    def load_state_dict(self, state):
        self._first = state["position"]


class Data:
    """One rank's data set.

    With "shards", a rank reads all of its own samples. With "object_shards", a sampler divides data sets that differ.

    Attributes:
        is_custom: Accelerate must not prepare the loader, since it would replace or divide it.
        cost: Made-up costs that force uneven plans, or None.
    """

    def __init__(self, combination, rank, ranks):
        self._kind = combination.loader
        self._rank = rank
        self._readers = 1 if self._kind == "shards" else ranks
        self.shuffles = combination.model != "heads" and self._kind != "shards"  # all ranks must take the same turn
        self.workers = int(self._kind == "workers")
        self.is_custom = self._kind in ("subclass", "stateful", "shards")
        batches = EPOCH_STEPS * ACCUMULATE - (combination.wrapper != "zero")  # DeepSpeed has no shorter last step
        row = BATCH_SIZE * self._readers
        first = 1000 * rank if self._kind in ("shards", "object_shards") else 0
        samples = [_make_sample(first + index, index // row % 2) for index in range(batches * row)]
        self.dataset = list(map(Document, samples)) if self._kind == "object_shards" else samples
        self.tokens = [int(count_tokens(sample)) for sample in samples]
        is_uneven = combination.event == "uneven" or combination.level == "rebatch"
        self.cost = COSTS[: len(samples)] if is_uneven else None

    def make_loader(self, *, is_divided=True):
        """Return a loader of this rank's batches, or of all batches for a library to divide."""
        kind = {"subclass": ShiftingLoader, "stateful": StatefulLoader}.get(self._kind, DataLoader)
        order = {"shuffle": self.shuffles}
        if is_divided and self._readers > 1:
            order = {"sampler": DistributedSampler(self.dataset, self._readers, self._rank, **order)}
        return kind(self.dataset, BATCH_SIZE, collate_fn=collate, num_workers=self.workers, **order)


def collate(samples):
    """The field "padded" gives a batch the size that the costs say."""
    batch = default_collate([getattr(sample, "fields", sample) for sample in samples])
    return batch | {"padded": torch.zeros(len(samples), 32, max(COSTS[number % 1000] for number in batch["number"]))}


def count_tokens(batch):
    return (batch["labels"] != PADDING).sum()


def _make_sample(number, turn):
    generator = random.Random(number)
    inputs = torch.tensor(generator.choices(range(VOCABULARY), k=LENGTH))
    labels = inputs * 5 % VOCABULARY
    labels[generator.randint(1, LENGTH) :] = PADDING
    return {"input_ids": inputs, "labels": labels, "number": number, "turn": turn}
