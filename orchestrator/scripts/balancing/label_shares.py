"""The weights of a batch's parts, where its loss is a mean over its own labels."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from typing import Any

from torch import Tensor

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.scripts.balancing.step_division import Batch, Division

IGNORED_LABEL = -100
LABEL_SHIFTS = (0, 1)
"""The leading labels of each row that a loss may leave out. A causal language model has no prediction for the first."""


def count_labels(content: Any, shift: int = 0) -> int | None:
    """Return the number of a collated batch's labels, or None if it has no tensor of that name."""
    labels = content.get("labels") if isinstance(content, Mapping) else None
    if not isinstance(labels, Tensor):
        return None
    return int((labels[..., shift:] if labels.ndim > 1 else labels).ne(IGNORED_LABEL).sum())


class LabelShares:
    """The parts of one step. Labels are counted in the collated parts, so no sample is read for its count alone.

    Args:
        load: Reads a part whose count has not arrived, as after a take-over.

    Attributes:
        counts: The labels of each part, by its key.
    """

    def __init__(self, division: Division, shift: int, load: Callable[[Batch], Any]) -> None:
        self.counts: dict[Hashable, int] = {}
        self._parts = [batch for part in division.parts for batch in part if batch.mass]
        self._shift = shift
        self._load = load

    def count(self, batch: Batch, content: Any) -> None:
        if (labels := count_labels(content, self._shift)) is None:
            raise LoopError("a batch has no tensor `labels`, unlike the first ones. Add it, or leave out `rebatch`.")
        self.counts.setdefault(batch.key, labels)

    def weigh(self, batch: Batch, content: Any) -> tuple[float, Any]:
        """Return a part's mass, and what to run. The mean over no labels is NaN, so another part runs without mass."""
        self.count(batch, content)
        siblings = [other for other in self._parts if (other.home, other.row) == (batch.home, batch.row)]
        for other in siblings:
            if other.key not in self.counts:
                self.count(other, self._load(other))
        total = sum(self.counts[other.key] for other in siblings)
        if not total:
            return batch.mass, content
        if not self.counts[batch.key]:
            return 0.0, self._load(next(other for other in siblings if self.counts[other.key]))
        return self.counts[batch.key] / total if batch.mass else 0.0, content
