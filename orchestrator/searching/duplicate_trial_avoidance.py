"""Distinct configurations for new trials, from any sampler."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Protocol, TypeAlias

import msgspec

from ripieno.orchestrator.core.event_and_action_types import Json
from ripieno.orchestrator.searching.search_space import Config
from ripieno.orchestrator.searching.searcher_interface import Scope, TrialRecord
from ripieno.orchestrator.searching.space_discretization import get_combination

MODEL_ATTEMPTS = 3  # attempts with the model-based sampler before falling back to uniform sampling
WARM_START_TRIALS = 3  # best configurations of an earlier search, which are tried first
MAX_ATTEMPTS = 1000  # attempts to find a new configuration before accepting a duplicate
MAX_ENUMERATED = 100_000  # largest space that is enumerated to count the feasible configurations

_key = msgspec.json.Encoder(order="sorted").encode


class Sampler(Protocol):
    """A sampler: a pure function of the scope, the trial and the history (in start order)."""

    def __call__(self, scope: Scope, trial: int, attempt: int, history: Sequence[TrialRecord]) -> Config:
        """Sample a configuration. `attempt` counts the earlier samples that were rejected for this trial."""


Configs: TypeAlias = list[dict[str, Json]]
"""The configuration of each started trial."""


class Proposals:
    """Rejects duplicate and infeasible samples. All its state derives from the searcher's list of configurations.

    Attributes:
        trials: The scope's number of trials, or the number of distinct configurations if that is smaller.
    Cost: one sample per trial while most samples are new.
    """

    def __init__(self, scope: Scope, draw: Sampler) -> None:
        self.trials = _count_trials(scope)
        self._scope, self._draw = scope, draw
        self._keys: set[bytes] = set()
        known = sorted(scope.known, key=lambda record: -(record.score or 0.0))
        self._best = list({_key(record.config): record.config for record in known}.values())[:WARM_START_TRIALS]

    def next(self, started: Configs, history: Sequence[TrialRecord] = ()) -> int | None:
        """Start a trial and return its number; None once all trials have started."""
        trial = len(started)
        if trial == self.trials:
            return None
        if len(self._keys) != trial:  # the searcher's state was replaced
            self._keys = set(map(_key, started))
        config = started[-1] if started else {}
        for attempt in range(MAX_ATTEMPTS):
            sampled = dict(self._sample_config(trial, attempt, history))
            if self._scope.space.allows(sampled):
                config = sampled
                if _key(config) not in self._keys:
                    break
        assert config, "no sampled configuration satisfies the constraints"
        self._keys.add(_key(config))
        started.append(config)
        return trial

    def _sample_config(self, trial: int, attempt: int, history: Sequence[TrialRecord]) -> Config:
        if trial < len(self._best) and not attempt:
            return self._best[trial]
        draw = self._draw if attempt < MODEL_ATTEMPTS else sample_uniform
        return draw(self._scope, trial, attempt, history)


def _count_trials(scope: Scope) -> int:
    """Return the number of trials that can have distinct configurations."""
    space = scope.space
    if space.size > MAX_ENUMERATED or not space.constraints:
        return int(min(scope.trials, space.size))
    every = (get_combination(space.parameters, number, MAX_ENUMERATED) for number in range(int(space.size)))
    return sum(1 for _ in islice(filter(space.allows, every), scope.trials))


def sample_uniform(scope: Scope, trial: int, attempt: int = 0, history: Sequence[TrialRecord] = ()) -> Config:
    """Sample uniformly from the whole space, ignoring the history."""
    return scope.config(trial, attempt)
