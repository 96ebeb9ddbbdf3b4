"""Reservation of each worker's next blocks, so that its loader processes can read them ahead.

Only runs of behavior 2 use this; see `Blocks.deal`.

Reserved blocks stay unassigned in `Blocks`. When every gradient counts, each round gets the same blocks in the same
order as without reservations. The block of a dropped gradient is reserved again, and so is used a few rounds later.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, count, islice

from ripieno.orchestrator.runtime.strategy.batch_assignment import Blocks


def choose_block(
    blocks: Blocks, reserved: dict[str, list[int]], worker: str, depth: int, workers: int, end: int
) -> int:
    """Return the block that `worker` should compute now, and update `reserved` so that it has `depth` more.

    Args:
        blocks: The allocator, which is not changed.
        reserved: The reserved blocks by worker, in order. The current block stays first until its round
            ends, so that a worker that reconnects computes it again.
        worker: The worker that is being given work.
        depth: Number of blocks to reserve.
        workers: Number of workers in the run.
        end: The run ends when all blocks below this one are used.
    """
    next_blocks = [block for block in reserved.pop(worker, ()) if blocks.is_unassigned(block)]
    lowest = blocks.left[0].first
    for other in [
        other for other, theirs in reserved.items() if next_blocks and max(theirs) < min(next_blocks) - depth * workers
    ]:
        del reserved[other]  # that worker is gone or far behind
    taken = {*next_blocks, *chain.from_iterable(reserved.values())}

    def iter_free(candidates: Iterator[int]) -> Iterator[int]:
        return (block for block in candidates if block not in taken and blocks.is_unassigned(block))

    block = next_blocks[0] if next_blocks else next(iter_free(blocks.iter_unassigned()))
    if lowest < end <= block:
        block = lowest  # do not wait for the worker that reserved it
    taken.add(block)
    candidates = blocks.iter_unassigned() if next_blocks else count(block, workers)
    next_blocks = [other for other in next_blocks if other != block][:depth]
    reserved[worker] = [block, *next_blocks, *islice(iter_free(candidates), depth - len(next_blocks))]
    return block
