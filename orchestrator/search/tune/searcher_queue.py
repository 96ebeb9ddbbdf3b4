"""The calls of a Tune searcher. They keep their order, and running trials do not wait for them."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from ripieno.orchestrator.engine.core.journaled_choices import SAMPLER, get_background


class SearcherQueue:
    """Passes calls to the `Background`, one at a time.

    Attributes:
        in_place: No trial would wait, so each call is awaited.
        was_pending: `take_suggestion` has found the searcher at work since this was last reset.
        suggestion: The call of `suggest` whose answer has not been taken.
    """

    def __init__(self) -> None:
        self.in_place = True
        self.was_pending = False
        self.suggestion: Future[Any] | None = None
        self._last: Future[Any] | None = None

    @property
    def is_busy(self) -> bool:
        return self._last is not None and not self._last.done()

    def send(self, function: Callable[..., Any], *arguments: Any, **options: Any) -> Future[Any]:
        call = partial(function, *arguments, **options)
        self._last = get_background().submit(SAMPLER, call, in_place=self.in_place)
        return self._last

    def take_suggestion(self, suggest: Callable[[], Any]) -> Any:
        """Return the searcher's answer, or None while it is at work."""
        job = self.suggestion = self.suggestion or self.send(suggest)
        if not (self.in_place or job.done()):
            self.was_pending = True
            return None
        self.suggestion = None
        if job.result() is None and job is not self._last:  # it has learned something since
            return self.take_suggestion(suggest)
        return job.result()

    def join(self) -> None:
        """Wait until the searcher is idle."""
        if self._last:
            self._last.result()
