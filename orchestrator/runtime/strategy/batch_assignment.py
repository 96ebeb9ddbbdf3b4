"""Assignment of training batches (blocks) to work items, such that each epoch uses every block exactly once."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from heapq import heappop, heappush
from math import ceil
from typing import NamedTuple

from msgspec import Struct, field

CLOSE = 1e-9  # relative tolerance for rounding errors in epoch counts
UNBOUNDED = 1 << 62
PATIENCE = 3  # in rounds
QUEUE_WINDOWS = 4  # a worker loses its queue once the others have gone through theirs this often
LATENESS_WEIGHT = 0.1  # of the newest step in `update_lateness`


def count_blocks_per_epoch(samples: int, batch_size: int, drop_last: bool = False) -> int:
    """Return the number of batches in one epoch of `samples` >= 1 samples.

    Mirrors `trainers.training.epoch_batches`, which cannot be imported here: a single leftover sample joins the
    previous batch, and `drop_last` drops an incomplete batch unless it is the only one.
    """
    kept = samples // batch_size * batch_size or samples if drop_last else samples
    return max(1, ceil((kept - 1) / batch_size)) if batch_size > 1 else kept


def update_lateness[Worker: (int, str)](
    lateness: dict[Worker, float], asked: Iterable[Worker], in_time: Container[Worker]
) -> None:
    """Add a step to each asked worker's moving average of the share of its gradients that were discarded."""
    for worker in asked:
        before = lateness.get(worker, 0.0)
        lateness[worker] = before + LATENESS_WEIGHT * ((worker not in in_time) - before)


class Span(NamedTuple):
    """The half-open range of blocks [first, end)."""

    first: int
    end: int


class Blocks(Struct, rename={"in_flight": "out", "steps_skipped": "passed_by"}):
    """Allocator of blocks 0, 1, …, lowest first. Unused blocks return and are handed out again first.

    A block is one mini-batch. Block n belongs to epoch n // per_epoch, so an epoch's last rounds are filled with blocks
    of the next.

    Attributes:
        left: Heap of unassigned blocks.
        in_flight: Assigned blocks, by work id.
        order: Hash of all used blocks, in order of use.
        steps_skipped: Consecutive steps that left the lowest block unused.
        queues: The blocks that each worker will compute next; see `deal`.
        discarded: The unused blocks whose gradient has missed a quorum, with the id of that work.
    """

    per_epoch: int
    left: list[Span] = field(default_factory=lambda: [Span(0, UNBOUNDED)])
    in_flight: dict[int, list[Span]] = {}
    used: int = 0
    order: str = ""
    steps_skipped: int = 0
    queues: dict[str, list[int]] = {}
    discarded: dict[int, int] = {}

    def count_in_epochs(self, epochs: float) -> int:
        """Return the number of blocks in `epochs` epochs, rounded up."""
        return ceil(epochs * self.per_epoch * (1 - CLOSE))

    def skip_blocks(self, count: int) -> None:
        """Mark the first `count` blocks as used by an earlier run."""
        self.left, self.used = [Span(count, UNBOUNDED)], count

    def take(self, work_id: int, count: int = 1, below: int = UNBOUNDED) -> Sequence[Span]:
        """Assign up to `count` >= 1 blocks to a work item.

        Blocks from `below` on are used only if no lower one is left.
        """
        limit = below if self.left[0].first < below else UNBOUNDED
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
        self.in_flight[work_id] = taken
        return taken

    def deal(self, workers: Sequence[str], punctual: Container[str], length: int, total: int, end: int) -> None:
        """Fill these workers' queues in turn. If every gradient counts, the steps do not depend on `length`.

        Args:
            workers: The earlier ones get the lower blocks, and thus the discarded ones.
            punctual: The workers that may get discarded blocks. Others do only if these pile up.
            length: The length of a queue: 1 and the number of blocks that a worker loads ahead.
            total: The number of workers in the run.
            end: The run ends when all blocks below this one are used.
        """
        window = length * total
        oldest = UNBOUNDED if self.used + window >= end else self.used - QUEUE_WINDOWS * window
        self.release_queues([worker for worker, queue in self.queues.items() if min(queue) < oldest])
        piled_up = len(self.discarded) >= 2 * window
        for level in range(length):
            for worker in workers:
                if len(queue := self.queues.setdefault(worker, [])) == level:
                    queue.append(self._pop_lowest(() if piled_up or worker in punctual else self.discarded))

    def _pop_lowest(self, avoided: Container[int]) -> int:
        passed: list[int] = []
        while True:
            first, end = heappop(self.left)
            if first + 1 < end:
                heappush(self.left, Span(first + 1, end))
            if first not in avoided:
                self._put_back(passed)
                return first
            passed.append(first)

    def _put_back(self, blocks: Iterable[int]) -> None:
        for block in blocks:
            heappush(self.left, Span(block, block + 1))

    def release_queues(self, workers: Iterable[str]) -> None:
        """Make the blocks in these workers' queues available to others."""
        self._put_back(block for worker in workers for block in self.queues.pop(worker, ()))

    def take_queued(self, work_id: int, worker: str) -> Sequence[Span]:
        """Assign the first block of a worker's queue to a work item."""
        block = self.queues[worker].pop(0)
        if not self.queues[worker]:
            del self.queues[worker]
        self.in_flight[work_id] = [Span(block, block + 1)]
        return self.in_flight[work_id]

    def discard(self, work_id: int) -> None:
        """Note that a work item's gradient has missed its quorum. Its block stays assigned until it is released."""
        self.discarded[self.in_flight[work_id][0].first] = work_id

    def find_discarded(self, spans: Iterable[tuple[int, int]]) -> list[int]:
        """Return the discarded blocks among these."""
        return [block for span in spans if self.discarded for block in range(*span) if block in self.discarded]

    def iter_unassigned(self) -> Iterator[int]:
        """Iterate over the unassigned blocks, lowest first."""
        return (block for span in sorted(self.left) for block in range(*span))

    def release(self, work_id: int, keeper: str = "") -> int:
        """Release a work item's blocks, to the queue of `keeper` if it has one. Return the first one's number."""
        spans = self.in_flight.pop(work_id)
        if keeper in self.queues:
            self.queues[keeper].insert(0, spans[0].first)
            return spans[0].first
        for span in spans:
            heappush(self.left, span)
        return spans[0].first

    def use(self, done: Mapping[int, int]) -> dict[int, list[Span]]:
        """Mark blocks as used and release all other assigned blocks.

        Args:
            done: Number of used blocks by work id, in order of use.

        Returns:
            The used blocks by work id.
        """
        lowest = self.lowest
        by_work: dict[int, list[Span]] = {work_id: [] for work_id in done}
        for work_id, count in done.items():
            for first, end in self.in_flight.pop(work_id):
                cut = min(end, first + count)
                if first < cut:
                    by_work[work_id].append(Span(first, cut))
                    count -= cut - first
                if cut < end:
                    heappush(self.left, Span(cut, end))
        for work_id in list(self.in_flight):
            self.release(work_id)
        used = [(first, end) for spans in by_work.values() for first, end in spans]
        for block in self.find_discarded(used):
            del self.discarded[block]
        self.used += sum(end - first for first, end in used)
        self.order = sha256(f"{self.order} {used}".encode()).hexdigest()
        self.steps_skipped = self.steps_skipped + 1 if self.lowest == lowest else 0
        return by_work

    def mark_unused(self, spans: Sequence[Span]) -> None:
        """Make used blocks available again, because their update was lost."""
        for span in spans:
            heappush(self.left, span)
            self.used -= span.end - span.first
        self.order = sha256(f"{self.order} but {[tuple(span) for span in spans]}".encode()).hexdigest()

    def all_used(self, below: int) -> bool:
        """Return True if every block numbered less than `below` has been used."""
        return self.lowest >= below

    def needs_more(self, below: int) -> bool:
        """Return True if more blocks should be handed out.

        Blocks from `below` on fill the last rounds. If those rounds keep closing without the remaining lower blocks,
        filling stops, so that the run waits for them and can end.
        """
        return self.steps_skipped < PATIENCE or self._lowest_unassigned < below

    @property
    def lowest(self) -> int:
        """The lowest unused block."""
        return min([self._lowest_unassigned, *(spans[0].first for spans in self.in_flight.values())])

    @property
    def _lowest_unassigned(self) -> int:
        return min([self.left[0].first, *map(min, self.queues.values())])

    def split_by_epoch(self, spans: Sequence[Span]) -> Sequence[tuple[int, int, int]]:
        """Split spans into (epoch, first block within the epoch, count)."""
        parts = []
        for first, end in spans:
            while first < end:
                epoch, number = divmod(first, self.per_epoch)
                count = min(end - first, self.per_epoch - number)
                parts.append((epoch, number, count))
                first += count
        return parts
