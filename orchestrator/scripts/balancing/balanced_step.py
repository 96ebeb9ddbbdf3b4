"""One optimizer step, as a script sees it."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from inspect import GEN_CREATED, getgeneratorstate
from typing import Any

from torch import Tensor

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.scripts.balancing.step_totals import StepTotals


class Step:
    """This rank's part of one optimizer step. Iterate over it once, with a forward and backward pass for each batch.

    Its length is the number of those batches, which differs between ranks and steps.

    Attributes:
        index: The step's position in the epoch, from 0. It is the same on all ranks.
    """

    def __init__(
        self,
        index: int,
        length: int,
        passes: Generator[tuple[Any, Callable[[], float]]],
        totals: StepTotals | None = None,
    ) -> None:
        self.index = index
        self._length = length
        self._passes = passes
        self._totals = totals or StepTotals()
        self._read_weight: Callable[[], float] | None = None

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        if getgeneratorstate(self._passes) != GEN_CREATED:
            raise LoopError(f"step {self.index} is over or in use. Iterate over each step once, before the next one.")
        try:
            with closing(self._passes):
                for batch, read_weight in self._passes:
                    self._read_weight = read_weight
                    yield batch
        finally:
            self._read_weight = None

    @property
    def weight(self) -> float:
        """The factor for the current batch's mean loss, in place of `1 / accumulate`.

        Raises:
            LoopError: It is read outside `for batch in step`.
        """
        if self._read_weight is None:
            raise LoopError("`step.weight` belongs to a batch. Read it within `for batch in step`.")
        return self._read_weight()

    def log(self, **values: float | Tensor) -> None:
        """Add the current batch's numbers to `metrics`. Call it before `backward`.

        Args:
            **values: Means over the batch, by name, such as `loss=loss`.

        Raises:
            LoopError: A value is not one number, or the batch's pass is over.
        """
        self._totals.log(values)

    @property
    def metrics(self) -> dict[str, float]:
        """The mean of each value from `log` over the step's global batch, weighted like the losses.

        It is equal on all ranks, and any of them may read it alone.

        Raises:
            LoopError: It is read before the end of `for batch in step`.
        """
        return self._totals.read_means()
