"""The event loop shared by real and simulated runs: pool events go to the core, and its actions go to the pool."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from ripieno.orchestrator.engine.core.messages import Actions, EventBatch, Order

if TYPE_CHECKING:
    from ripieno.orchestrator.engine.core import Core
    from ripieno.orchestrator.engine.core.engine_interfaces import Pool


def run_event_loop(
    core: Core,
    pool: Pool,
    handle: Callable[[EventBatch], Actions] | None = None,
    take_orders: Callable[[], Sequence[Order]] = tuple,
) -> Iterator[tuple[EventBatch, Actions]]:
    """Yield each event batch with its actions, after applying them to the pool, until the core finishes.

    `handle` replaces `core.handle`, for example to journal the batch first. Raises RunFailed.
    """
    handle = handle or core.handle
    discard = getattr(pool, "discard", lambda work_ids: None)  # only pools that transfer outputs have it
    while not core.finished:
        batch = pool.wait(core.deadline_s)
        if orders := take_orders():
            batch = batch._replace(orders=tuple(orders))
        actions = handle(batch)
        pool.cancel(actions.cancel)
        if actions.late:
            discard(actions.late)
        pool.submit(actions.submit)
        yield batch, actions
