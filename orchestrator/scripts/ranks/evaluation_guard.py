"""The check that keeps a collective from counting an evaluation's rows twice, or not at all."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.scripts.ranks.rank_state import format_ranks
from ripieno.orchestrator.scripts.script_lines import describe_caller


class MissingRowsError(LoopError):
    """An evaluation lacks the rows of absent ranks. All other ranks raise it in the same collective."""

    def __init__(self, absent: Collection[int]) -> None:
        super().__init__(
            f"the evaluation in {describe_caller()} lacks the rows of the absent {format_ranks(absent)}. All ranks "
            "must restart. The manual's page on evaluation with absent ranks lists the loops that need no restart."
        )
        self.absent = absent


@dataclass
class Evaluation:
    """An evaluation in progress.

    Attributes:
        is_replicated: Every rank evaluates all rows. Otherwise each has its shard.
        is_over: Returns True once training has gone on, for a loop whose end is not known.
    """

    is_replicated: bool
    is_over: Callable[[], bool] = lambda: False


class EvaluationGuard:
    """Decides whether a collective may fill in a copy for an absent rank. The script's thread writes the fields."""

    def __init__(self) -> None:
        self.evaluation: Evaluation | None = None
        self.allows_copies = False
        self.allows_any_source = False

    @property
    def is_active(self) -> bool:
        return self.evaluation is not None and not self.evaluation.is_over()

    @property
    def is_replicated(self) -> bool:
        return self.evaluation is not None and self.evaluation.is_replicated and self.is_active

    @contextmanager
    def watch(self, evaluation: Evaluation | None) -> Iterator[None]:
        """Check the collectives within the block, or with None, leave them unchecked."""
        before = self.evaluation
        self.evaluation = evaluation
        try:
            yield
        finally:
            self.evaluation = before

    @contextmanager
    def allow_copies(self, is_allowed: bool = True) -> Iterator[None]:
        """Enclose collectives for which any rank's value is as good as another's."""
        before = self.allows_copies
        self.allows_copies = before or is_allowed
        try:
            yield
        finally:
            self.allows_copies = before

    def require_all_ranks(self) -> AbstractContextManager[None]:
        """Enclose a framework's collective that the script calls itself, perhaps for rows that it has evaluated."""
        return self.watch(self.evaluation if self.is_active else Evaluation(is_replicated=False))

    @contextmanager
    def allow_any_source(self) -> Iterator[None]:
        """Enclose broadcasts of tensors that every rank has, so that the lowest stands in for an absent source."""
        self.allows_any_source = True
        try:
            yield
        finally:
            self.allows_any_source = False

    def check(self, name: str, absent: Collection[int]) -> None:
        """Raise LoopError if a collective that combines all ranks' values would give a wrong metric."""
        if self.allows_copies or not self.is_active:
            return
        if self.is_replicated:
            raise LoopError(
                f"{describe_caller()} calls {name}, which would count each row several times, because every rank "
                "evaluates all rows while one is absent. All ranks must restart. To avoid that, combine results with "
                "Accelerate's `gather_for_metrics`, or Lightning's `self.log` or `self.all_gather`."
            )
        if absent:
            raise MissingRowsError(absent)
