"""Choices that another CPU or library version would compute differently, so they are journaled and read back."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, TypeVar

from ripieno.orchestrator.core.event_and_action_types import Json

T = TypeVar("T")

CONFIG, POLICY, QUORUM, NUMBER = "config", "policy", "quorum", "number"
"""Kinds of choices: a trial's configuration, a sample of AutoHAS, a quorum's decision, and a sum or power."""

ADVICE = "advice"
"""The kind of the answers of a search's advisor."""

REPEAT = "repeat"
"""The trials of `Choices.unverified` with their configurations, in the first event batch after a resume."""


class Choices:
    """The choices of the event batch that a core is handling.

    Release 0.1.0 journaled none. The last four attributes serve the replay of its searches; see
    `compat.unjournaled_choices`.

    Attributes:
        made: The values by kind, in order.
        stored_configs: The configurations in the run's newest snapshot, by trial.
        sampled: Configurations that were neither journaled nor stored, by trial.
        is_inexact: The journal lacked a choice, so its decision hashes may differ.
        unverified: Sampled configurations that differ from those that the run used.
    """

    def __init__(self) -> None:
        self.stored_configs: Sequence[dict[str, Json]] = ()
        self.is_inexact = False
        self.unverified: dict[int, dict[str, Json]] = {}
        self.begin({})

    def begin(self, journaled: Mapping[str, Sequence[Json]]) -> None:
        """Begin an event batch. A new one has no journaled choices."""
        self._journaled: dict[str, Iterator[Any]] = {kind: iter(values) for kind, values in journaled.items()}
        self.made: dict[str, list[Any]] = {}
        self.sampled: dict[int, dict[str, Json]] = {}

    def take(self, kind: str, compute: Callable[[], T]) -> T:
        value: T | None = next(self._journaled[kind], None) if kind in self._journaled else None
        value = compute() if value is None else value
        self.made.setdefault(kind, []).append(value)
        return value


active_choices: ContextVar[Choices | None] = ContextVar("choices", default=None)


def recall(kind: str, compute: Callable[[], T]) -> T:
    """Return the next journaled choice of this kind, or else compute it for the journal.

    The value must be JSON other than null, and stay unchanged. `compute` must not change the strategy's state, and must
    not call `recall`.
    """
    choices = active_choices.get()
    return compute() if choices is None else choices.take(kind, compute)


def recall_config(trial: int, sample: Callable[[], dict[str, Json]]) -> dict[str, Json]:
    """Return the configuration of a new trial, like `recall`."""
    if (choices := active_choices.get()) is None:
        return sample()

    def find_or_sample() -> dict[str, Json]:
        if trial < len(choices.stored_configs):
            return choices.stored_configs[trial]
        return choices.sampled.setdefault(trial, sample())

    return choices.take(CONFIG, find_or_sample)
