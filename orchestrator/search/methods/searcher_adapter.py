"""Any searcher as a run uses it: with trial numbers that follow an earlier search's, and journaled configurations."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeAlias

from ripieno.orchestrator.engine.core.journaled_choices import CONFIG, recall
from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.search.methods.searcher_interface import Checkpoint, Searcher, Segment

Replan: TypeAlias = Callable[[int, Mapping[int, Config]], int]
"""Takes the number of trials that a searcher chooses itself, and further configurations by their position among the
run's own trials. Returns that number, or less if there are too few configurations. It changes no `state`."""


def find_replan(searcher: Searcher) -> Replan | None:
    """Return the way to change the trials of an adapted searcher, if it has one."""
    return getattr(searcher, "replan", None)


def adapt_searcher(searcher: Searcher, first: int) -> Searcher:
    """Number the trials from `first`, and journal a plug-in's configurations. Built-in searchers journal their own."""
    is_built_in = type(searcher).__module__.startswith(str(__package__))
    return searcher if is_built_in and not first else _Adapter(searcher, first, is_built_in)


class _Adapter:
    def __init__(self, searcher: Searcher, first: int, is_built_in: bool) -> None:
        self._searcher, self._first, self._is_built_in = searcher, first, is_built_in
        self.replan = find_replan(searcher) if is_built_in else None  # a plug-in may rely on `Scope.trials`

    @property
    def state(self) -> Any:
        return self._searcher.state

    @state.setter
    def state(self, state: Any) -> None:
        self._searcher.state = state

    def next(self) -> Segment | None:
        if (segment := self._searcher.next()) is None:
            return None
        config = segment.config if self._is_built_in else recall(CONFIG, lambda: dict(segment.config))
        source = segment.source and self._renumber(segment.source)
        return segment._replace(trial=segment.trial + self._first, config=config, source=source)

    def told(self, trial: int, score: float, *others: float) -> None:
        self._searcher.told(trial - self._first, score, *others)

    def failed(self, trial: int) -> None:
        self._searcher.failed(trial - self._first)

    @property
    def epochs(self) -> float:
        return self._searcher.epochs

    @property
    def finished(self) -> bool:
        return self._searcher.finished

    def needed(self) -> Iterable[Checkpoint]:
        return map(self._renumber, self._searcher.needed())

    def _renumber(self, checkpoint: Checkpoint) -> Checkpoint:
        return Checkpoint(checkpoint.trial + self._first, checkpoint.epochs)
