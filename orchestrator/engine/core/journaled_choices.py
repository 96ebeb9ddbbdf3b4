"""Choices that another CPU or library version would compute differently, so they are journaled and read back."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Any, TypeAlias

from ripieno.orchestrator.engine.core.messages import Json

Sample: TypeAlias = Callable[[], dict[str, Json]]

CONFIG, POLICY, QUORUM, NUMBER = "config", "policy", "quorum", "number"
"""Kinds of choices: a trial's configuration, a sample of AutoHAS, a quorum's decision, and a sum or power."""

ADVICE = "advice"
"""The kind of the answers of a search's advisor."""


NOT_READY = False
"""Journaled in the place of a configuration that its sampler was still computing."""

SAMPLER, DATABASE = "sampler", "database"
"""The lanes of a `Background`."""


class Background:
    """Computes slow choices. The jobs of one lane run in order, one at a time.

    This base class computes them in place, for pools whose `wait` never blocks; see `running.choice_threads`.
    """

    def begin_batch(self) -> None:
        return

    def submit[T](self, lane: str, compute: Callable[[], T], *, in_place: bool = False) -> Future[T]:
        """Start a job, in the calling thread if `in_place`. Unless it is done on return, an event batch follows it.

        Whether it is done depends on the clock, so only code that computes a journaled choice may ask.
        """
        future: Future[T] = Future()
        try:
            future.set_result(compute())
        except Exception as error:
            future.set_exception(error)
        return future


class Choices:
    """The choices of the event batch that a core is handling.

    Attributes:
        made: The values by kind, in order.
        background: Where slow choices are computed.
        is_pending: A configuration was not ready in this batch.
    """

    def __init__(self) -> None:
        self.background = Background()
        self._sampling: dict[int, Future[dict[str, Json]]] = {}  # by trial; a resume starts it again
        self.begin({})

    def begin(self, journaled: Mapping[str, Sequence[Json]]) -> None:
        """Begin an event batch. A new one has no journaled choices."""
        self._journaled: dict[str, Iterator[Any]] = {kind: iter(values) for kind, values in journaled.items()}
        self.made: dict[str, list[Any]] = {}
        self.is_pending = False
        self._must_wait = False
        self.background.begin_batch()

    def await_pending(self) -> None:
        """Make the next request for a configuration wait for it, because no work is running."""
        self.is_pending = False
        self._must_wait = True

    def poll_config(self, trial: int, prepare: Callable[[], Sample]) -> dict[str, Json] | None:
        def poll() -> Any:
            if trial not in self._sampling:
                self._sampling = {trial: self.background.submit(SAMPLER, prepare())}
            if not (self._must_wait or self._sampling[trial].done()):
                return NOT_READY
            return self._sampling.pop(trial).result()

        if self.is_pending:
            return None
        config = self.take(CONFIG, poll)
        self.is_pending = config is NOT_READY
        self._must_wait = False
        return None if self.is_pending else config

    def take[T](self, kind: str, compute: Callable[[], T]) -> T:
        value: T | None = next(self._journaled[kind], None) if kind in self._journaled else None
        value = compute() if value is None else value
        self.made.setdefault(kind, []).append(value)
        return value


active_choices: ContextVar[Choices | None] = ContextVar("choices", default=None)


def recall[T](kind: str, compute: Callable[[], T]) -> T:
    """Return the next journaled choice of this kind, or else compute it for the journal.

    The value must be JSON other than null, and stay unchanged. `compute` must not change the strategy's state, and must
    not call `recall`.
    """
    choices = active_choices.get()
    return compute() if choices is None else choices.take(kind, compute)


def poll_config(trial: int, prepare: Callable[[], Sample]) -> dict[str, Json] | None:
    """Like `recall` for a slow sampler, but return None while that is at work. Ask again in the next batch.

    `prepare` copies what the sampler needs from the state, and returns the function that another thread may call.
    """
    choices = active_choices.get()
    return prepare()() if choices is None else choices.poll_config(trial, prepare)


def is_config_pending() -> bool:
    choices = active_choices.get()
    return choices is not None and choices.is_pending


def get_background() -> Background:
    choices = active_choices.get()
    return Background() if choices is None else choices.background
