"""Greedy soup selection: start with the best source, and add each next one that strictly improves the soup."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct


class GreedySoup(Struct):
    """One pass over the sources in order of their scores.

    Attributes:
        order: The sources, best first.
        best: The soup's current score.
        members: The soup's current members, in that order.
        position: Index in `order` of the next source to try.

    Invariant: the score never falls below the best source's.
    Source: Wortsman et al. 2022, arXiv:2203.05482, recipe 1.
    """

    order: list[int]
    best: float
    members: list[int] = []
    position: int = 1

    @classmethod
    def begin(cls, scores: dict[int, float]) -> GreedySoup:
        """Start from each source's own score (higher is better). Ties go to the lower source number."""
        order = sorted(scores, key=lambda source: (-scores[source], source))
        return cls(order, scores[order[0]], [order[0]])

    @property
    def next(self) -> list[int] | None:
        """The members of the next soup to evaluate, or None if all sources have been tried."""
        return [*self.members, self.order[self.position]] if self.position < len(self.order) else None

    def record_score(self, score: float) -> bool:
        """Record the score of `next`. Accept that soup and return True only if it is strictly better."""
        source = self.order[self.position]
        self.position += 1
        if not score > self.best:
            return False
        self.members.append(source)
        self.best = score
        return True

    def list_speculations(self) -> Sequence[list[int]]:
        """Return the two soups that can follow `next`: if it is accepted, and if it is rejected."""
        if self.position + 1 >= len(self.order):
            return ()
        source, after = self.order[self.position : self.position + 2]
        return [*self.members, source, after], [*self.members, after]
