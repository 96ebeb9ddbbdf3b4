"""The loop of every run, real or virtual: what the pool says, the core is asked, and what it wants is done."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from orchestrator.core.records import Actions, Wake

if TYPE_CHECKING:
    from orchestrator.core import Core
    from orchestrator.core.protocols import Pool


def turns(core: Core, pool: Pool, handle: Callable[[Wake], Actions] | None = None) -> Iterator[tuple[Wake, Actions]]:
    """Until the core is finished: each wake, and what came of it, which the pool has been told already.

    handle: the core's, with whatever else is to be done then. Raises RunFailed.
    """
    handle = handle or core.handle
    discard = getattr(pool, "discard", lambda work_ids: None)  # only a pool that sends outputs has use for it
    while not core.finished:
        wake = pool.wait(core.deadline_s)
        actions = handle(wake)
        pool.cancel(actions.cancel)
        if actions.late:
            discard(actions.late)
        pool.submit(actions.submit)
        yield wake, actions
