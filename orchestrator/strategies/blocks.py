"""Which blocks of training data come next: an epoch is one pass of used blocks, whatever the workers do."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import sha256
from heapq import heappop, heappush
from math import ceil
from typing import NamedTuple

from msgspec import Struct, field

CLOSE = 1e-9  # relative: what rounding can make of a sum or a product of epochs
ENDLESS = 1 << 62
PATIENCE = 3  # rounds


def blocks_per_epoch(samples: int, batch_size: int, drop_last: bool = False) -> int:
    """Batches of one pass over `samples` >= 1 samples, as workers cut them.

    As `trainers.training.blocks` does it, which is out of reach here: one sample left over joins the block before, and
    with `drop_last` what fills no batch is left out, unless it is all there is.
    """
    kept = samples // batch_size * batch_size or samples if drop_last else samples
    return max(1, ceil((kept - 1) / batch_size)) if batch_size > 1 else kept


class Span(NamedTuple):
    """Blocks from `first` to before `end`."""

    first: int
    end: int


class Blocks(Struct):
    """Hands out blocks 0, 1, …, lowest first; those that were not used come back and go out again first.

    A block is the samples of one step. Block n of an epoch of `per_epoch` blocks belongs to epoch n // per_epoch, so
    the last rounds of an epoch are filled with blocks of the next.
    left: a heap of what nobody has. out: what works have, by their ids. order: hash of all used blocks so far, in the
    order of their use. passed_by: uses in a row that left the lowest block unused.
    """

    per_epoch: int
    left: list[Span] = field(default_factory=lambda: [Span(0, ENDLESS)])
    out: dict[int, list[Span]] = {}
    used: int = 0
    order: str = ""
    passed_by: int = 0

    def in_epochs(self, epochs: float) -> int:
        """How many blocks so many epochs have; one that they end in is theirs."""
        return ceil(epochs * self.per_epoch * (1 - CLOSE))

    def pass_over(self, count: int) -> None:
        """The first so many count as used: somebody else did."""
        self.left, self.used = [Span(count, ENDLESS)], count

    def take(self, work_id: int, count: int = 1, below: int = ENDLESS) -> Sequence[Span]:
        """So many, >= 1; fewer where only fewer are left below `below`, and if there are none, of those beyond."""
        limit = below if self.left[0].first < below else ENDLESS
        taken: list[Span] = []
        while count and self.left[0].first < limit:
            first, end = heappop(self.left)
            cut = min(end, first + count, limit)
            if cut < end:
                heappush(self.left, Span(cut, end))
            count -= cut - first
            if taken and taken[-1].end == first:
                first, _ = taken.pop()
            taken.append(Span(first, cut))
        self.out[work_id] = taken
        return taken

    def give_back(self, work_id: int) -> int:
        """Returns the first of them."""
        spans = self.out.pop(work_id)
        for span in spans:
            heappush(self.left, span)
        return spans[0].first

    def use(self, done: Mapping[int, int]) -> dict[int, list[Span]]:
        """By the ids of works how many of their blocks are used, in this order; all others that are out come back.

        Returns the used ones, by these ids.
        """
        lowest = self._lowest
        by_work: dict[int, list[Span]] = {work_id: [] for work_id in done}
        for work_id, count in done.items():
            for first, end in self.out.pop(work_id):
                cut = min(end, first + count)
                if first < cut:
                    by_work[work_id].append(Span(first, cut))
                    count -= cut - first
                if cut < end:
                    heappush(self.left, Span(cut, end))
        for work_id in list(self.out):
            self.give_back(work_id)
        used = [(first, end) for spans in by_work.values() for first, end in spans]
        self.used += sum(end - first for first, end in used)
        self.order = sha256(f"{self.order} {used}".encode()).hexdigest()
        self.passed_by = self.passed_by + 1 if self._lowest == lowest else 0
        return by_work

    def lose(self, spans: Sequence[Span]) -> None:
        """What was made of these used blocks never came: they go out again."""
        for span in spans:
            heappush(self.left, span)
            self.used -= span.end - span.first
        self.order = sha256(f"{self.order} but {[tuple(span) for span in spans]}".encode()).hexdigest()

    def all_used(self, below: int) -> bool:
        """Whether every block with a number less than `below` has been used."""
        return self._lowest >= below

    def wanted(self, below: int) -> bool:
        """Whether any more are to go out. Those beyond `below` fill the last rounds, unless these end without the last
        blocks again and again: whoever has them is waited for then, or the run would never end."""
        return self.passed_by < PATIENCE or self.left[0].first < below

    @property
    def _lowest(self) -> int:
        """Of those that have not been used."""
        return min([self.left[0].first, *(spans[0].first for spans in self.out.values())])

    def by_epoch(self, spans: Sequence[Span]) -> Sequence[tuple[int, int, int]]:
        """The same as (epoch, number of the first in it, how many)."""
        parts = []
        for first, end in spans:
            while first < end:
                epoch, number = divmod(first, self.per_epoch)
                count = min(end - first, self.per_epoch - number)
                parts.append((epoch, number, count))
                first += count
        return parts
