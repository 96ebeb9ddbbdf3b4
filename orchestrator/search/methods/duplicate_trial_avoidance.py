"""Distinct configurations for new trials, from any sampler."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from itertools import islice
from typing import Protocol, TypeAlias

import msgspec

from ripieno.orchestrator.engine.core.journaled_choices import CONFIG, Sample, poll_config, recall
from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.engine.spaces.space_discretization import get_combination
from ripieno.orchestrator.search.methods.searcher_interface import Scope, TrialRecord

MODEL_ATTEMPTS = 3  # attempts with the model-based sampler before falling back to uniform sampling
WARM_START_TRIALS = 3  # best configurations of an earlier search, which are tried first
MAX_ATTEMPTS = 1000  # attempts to find a new configuration by sampling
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
        self._scope, self._draw = scope, draw
        known = [] if scope.is_extension else sorted(scope.known, key=lambda record: -(record.score or 0.0))
        best = islice(drop_duplicates(record.config for record in known), WARM_START_TRIALS)
        self._first = list(drop_duplicates([*scope.queued, *best]))
        self._tried = set(map(_key, scope.tried)).difference(map(_key, self._first))
        self._keys, self._started = set(self._tried), 0
        self._added: Mapping[int, Config] = {}
        self.trials = self._count_trials(scope.trials)

    def replan(self, sampled: int, added: Mapping[int, Config]) -> int:
        """Change the trials to come; see `searcher_adapter.Replan`."""
        self._added = added
        self.trials = self._count_trials(sampled) + len(added)
        return self.trials - len(added)

    def next(self, started: Configs, list_history: Callable[[], Sequence[TrialRecord]] = tuple) -> int | None:
        """Start a trial and return its number; None once all have started, and while a slow sampler is at work."""
        trial = len(started)
        if trial == self.trials:
            return None
        if trial in self._added:
            started.append(recall(CONFIG, lambda: dict(self._added[trial])))
            return trial
        if self._started != trial:  # the searcher's state was replaced, or a trial was added
            self._keys = self._tried.union(_key(config) for n, config in enumerate(started) if n not in self._added)

        def prepare() -> Sample:
            configs, history = [*started], list_history()
            return lambda: dict(self._sample_new(configs, history))

        if not getattr(self._draw, "is_slow", False):
            started.append(recall(CONFIG, lambda: dict(self._sample_new(started, list_history()))))
        elif (config := poll_config(trial, prepare)) is None:
            return None
        else:
            started.append(config)
        self._keys.add(_key(started[-1]))
        self._started = trial + 1
        return trial

    def _sample_new(self, started: Configs, history: Sequence[TrialRecord]) -> Config:
        scope = self._scope
        trial = len(started) - sum(number < len(started) for number in self._added)
        if trial < len(self._first):
            return self._first[trial]
        config: Config = started[-1] if started else {}
        for attempt in range(MAX_ATTEMPTS):
            draw = self._draw if attempt < MODEL_ATTEMPTS else sample_uniform
            sampled = draw(scope, len(scope.tried) + trial, attempt, history)
            if scope.space.allows(sampled):
                config = sampled
                if _key(config) not in self._keys:
                    return config
        if scope.space.size <= MAX_ENUMERATED:
            config = next(self._enumerate(self._keys), config)
        assert config, "no sampled configuration satisfies the constraints"
        return config

    def _count_trials(self, most: int) -> int:
        """Return the number of trials that can have distinct, new configurations."""
        space = self._scope.space
        if space.size <= MAX_ENUMERATED and (space.constraints or self._tried):
            return sum(1 for _ in islice(self._enumerate(self._tried), most))
        return int(min(most, max(0, space.size - len(self._tried))))

    def _enumerate(self, excluded: Set[bytes]) -> Iterator[Config]:
        space = self._scope.space
        every = (get_combination(space.parameters, number, MAX_ENUMERATED) for number in range(int(space.size)))
        return (config for config in every if space.allows(config) and _key(config) not in excluded)


def drop_duplicates(configs: Iterable[Config], tried: Iterable[Config] = ()) -> Iterator[Config]:
    """Yield each configuration once, unless it is in `tried`."""
    keys = set(map(_key, tried))
    for config in configs:
        if (key := _key(config)) not in keys:
            keys.add(key)
            yield config


def sample_uniform(scope: Scope, trial: int, attempt: int = 0, history: Sequence[TrialRecord] = ()) -> Config:
    """Sample uniformly from the whole space, ignoring the history."""
    return scope.config(trial, attempt)
