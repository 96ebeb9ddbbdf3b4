"""The searcher interface: which trial trains next, and for how long."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from math import ceil
from random import Random
from typing import Any, NamedTuple, Protocol

from ripieno.orchestrator.engine.spaces.search_space import Config, Space
from ripieno.orchestrator.engine.spaces.trial_score import WORST


class Checkpoint(NamedTuple):
    """The weights and optimizer state of a trial.

    Attributes:
        trial: Trial number.
        epochs: Epochs trained, > 0.
    """

    trial: int
    epochs: float


class Segment(NamedTuple):
    """A request to train one trial up to a given epoch.

    Attributes:
        trial: Trial number.
        config: Configuration to train with.
        end: Epoch at which to stop and validate; greater than the epochs of `source`.
        source: Checkpoint of this or another trial to start from; None to start from scratch.
        least: Score below which the trial will never continue from the end of this segment.
    """

    trial: int
    config: Config
    end: float
    source: Checkpoint | None = None
    least: float = WORST

    @property
    def start(self) -> float:
        """Epochs already trained."""
        return 0.0 if self.source is None else self.source.epochs


class TrialRecord(NamedTuple):
    """A trial in the search history.

    Attributes:
        config: The trial's configuration.
        score: Higher is better; None while the trial is running.
        others: Scores of additional objectives; empty for a diverged or failed trial.
    """

    config: Config
    score: float | None
    others: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class Scope:
    """The inputs of every searcher.

    Attributes:
        space: The search space.
        seed: Seed for all randomness.
        trials: Maximum number of trials, >= 1.
        epochs: Maximum epochs per trial, > 0.
        known: Results of an earlier search, for a warm start.
        tried: Configurations of an earlier search, which should not be repeated.
        queued: Configurations to try first.
        is_extension: The earlier search's trials are part of this one, so not even its best are tried again.
        whole_epochs: An epoch cannot be divided, because it is a federated round.
    """

    space: Space
    seed: int
    trials: int
    epochs: float
    known: tuple[TrialRecord, ...] = ()
    tried: tuple[Config, ...] = ()
    queued: tuple[Config, ...] = ()
    is_extension: bool = False
    whole_epochs: bool = False

    def round_up(self, epochs: float) -> float:
        """Round a budget up to one at which a trial can pause.

        Args:
            epochs: The budget.

        Returns:
            The next whole number with `whole_epochs`, and otherwise the budget itself.
        """
        return float(max(1, ceil(epochs - 1e-9))) if self.whole_epochs else epochs

    def config(self, trial: int, attempt: int = 0) -> Config:
        """Sample a configuration uniformly, as a function of the seed and the arguments.

        Args:
            trial: Trial number, from 0.
            attempt: Increase it to get another sample for the same trial.

        Returns:
            The configuration. It may violate the space's constraints.
        """
        return self.space.sample(Random(f"{self.seed} trial {trial}{f' {attempt}' if attempt else ''}"))


class Searcher(Protocol):
    """Ask-and-tell interface of a search algorithm.

    A searcher is pure: the same calls give the same answers, and all randomness comes from the scope's seed. Every
    segment from `next` ends in exactly one call of `told` or `failed`. Until then its trial is running, and `next` must
    not return another segment of that trial.
    """

    state: Any
    """All mutable state, as msgspec structs. It is saved in snapshots."""

    def next(self) -> Segment | None:
        """Choose the next segment to train.

        Returns:
            The segment, or None if more results are needed first or the search is finished.
        """

    def told(self, trial: int, score: float) -> None:
        """Record a running trial's score at the end of its segment: the "tell" step of ask-and-tell.

        Args:
            trial: Trial number.
            score: Higher is better. `-sys.float_info.max` means that the trial diverged; it then has no
                checkpoint to start from.
        """

    def failed(self, trial: int) -> None:
        """Record that a running trial's segment failed and left no checkpoint.

        Args:
            trial: Trial number.
        """

    @property
    def epochs(self) -> float:
        """Approximate total epochs over all trials if none diverges or fails. Known from the start."""

    @property
    def finished(self) -> bool:
        """True once nothing is running and nothing is left to do."""

    def needed(self) -> Iterable[Checkpoint]:
        """List the checkpoints to keep.

        Returns:
            Every checkpoint that a running or future segment may start from.
        """
