"""The engine's side of steering: it notices new orders, and answers them once they are in the journal."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import Event, Thread

import structlog

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch, Order
from ripieno.orchestrator.engine.storage.order_files import read_orders, write_answer
from ripieno.orchestrator.runs.lifecycle.run_storage_handles import OpenRun

POLL_S = 0.25

_log = structlog.get_logger()


class OrderInbox:
    """The source of `EventBatch.orders`. It observes the engine, to answer them."""

    def __init__(self, run: OpenRun, core: Core) -> None:
        self._run = run
        self._answers = core.state.answers
        self._found = read_orders(run.files, self._answers)  # these take effect before any trial starts

    @contextmanager
    def watch(self, wake_engine: Callable[[], None]) -> Iterator[None]:
        """Look for new orders during the block, on a thread. Only a search takes any."""
        closed = Event()

        def poll() -> None:
            while not closed.wait(POLL_S):
                self._found = read_orders(self._run.files, self._answers)
                if self._found:
                    wake_engine()

        if self._run.spec.search is not None:
            Thread(target=poll, name="orders", daemon=True).start()
        try:
            yield
        finally:
            closed.set()

    def take(self) -> Sequence[Order]:
        """Return the orders for the next event batch."""
        return [order for order in self._found if order.id not in self._answers]

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        if not batch.orders:
            return
        self._run.journal.sync()
        self._run.backup.request()
        for order in batch.orders:
            if (answer := self._answers.get(order.id)) is None:  # the run has failed before it
                continue
            if answer.is_accepted:
                _log.info("order_accepted", answer=answer.text)
            else:
                Warn.REFUSED.emit("order_refused", answer=answer.text)
            with suppress(OSError):  # the sender then finds the answer in the journal
                write_answer(self._run.files, order.id, answer)
