"""The import of the modules that write a run's results, while its engine has nothing to do."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from threading import Thread

from ripieno.orchestrator.engine.core.messages import Actions, EventBatch

IDLE_S = 3.0


class ResultPreloader:
    """An observer that imports modules on a thread, once a result has taken `IDLE_S`. It would slow a busy engine."""

    def __init__(self, modules: Sequence[str]) -> None:
        self._modules = modules
        self._thread: Thread | None = None
        self._submitted_s: float | None = None

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        if self._thread is not None or not self._modules:
            return
        if actions.completed and self._submitted_s is not None and batch.now_s - self._submitted_s >= IDLE_S:
            self._thread = Thread(target=self._import_modules, name="result imports")
            self._thread.start()
        if actions.submit:
            self._submitted_s = batch.now_s

    def wait(self) -> None:
        """Wait for imports in progress. Two threads in one cycle of imports could each see half of a module."""
        if self._thread is not None:
            self._thread.join()

    def _import_modules(self) -> None:
        for module in self._modules:
            with suppress(Exception):  # reported where the module is needed
                import_module(module)
