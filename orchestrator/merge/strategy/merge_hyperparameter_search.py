"""Search over a merge method's options, by TPE with successive halving over the amount of validation data."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from math import ceil
from typing import Any

from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.engine.spaces.search_space import Space
from ripieno.orchestrator.merge.strategy.candidate_model import MergeEntry
from ripieno.orchestrator.search.methods.duplicate_trial_avoidance import Proposals
from ripieno.orchestrator.search.methods.samplers import make_tpe_sampler
from ripieno.orchestrator.search.methods.searcher_interface import Scope, TrialRecord
from ripieno.orchestrator.search.methods.successive_halving_brackets import count_survivors

CONCURRENT_CANDIDATES = 4
"""Concurrent candidates per search."""

STARTUP = 8
"""Number of random candidates before TPE takes over."""

ETA = 3
"""Reduction factor: one in ETA candidates advances, and is evaluated on ETA times as much data."""

FINALISTS = 3
"""Minimum number of candidates evaluated on all validation data."""

MIN_SAMPLES = 500
"""Minimum samples per evaluation, enough to resolve a difference of about 2%."""

Score = Callable[[Mapping[str, float]], float]


class OptionSearch:
    """Synchronous successive halving over validation data.

    Invariant: candidate n depends only on the results of candidates 0 … n - CONCURRENT_CANDIDATES, so the search does
        not depend on
    the number or speed of workers.
    Source: TPE, see `search.methods.samplers`; halving, see `search.methods.searchers.successive_halving`.
    """

    def __init__(self, space: Space, trials: int, seed: int, *, successive_halving: bool = True) -> None:
        """With `successive_halving`, poor candidates are eliminated on a subset of the data."""
        self._proposals = Proposals(Scope(space, seed, trials, epochs=1.0), make_tpe_sampler(STARTUP))
        self._successive_halving = successive_halving

    def rounds(self, samples: int) -> Sequence[int]:
        """Return the number of validation samples at each rung. The last rung uses all of them."""
        sizes = [samples]
        while (
            self._successive_halving
            and count_survivors(self._proposals.trials, ETA, len(sizes)) >= FINALISTS
            and (fewer := ceil(samples / ETA ** len(sizes))) >= MIN_SAMPLES
        ):
            sizes.insert(0, fewer)
        return sizes

    def next(self, started: Sequence[MergeEntry], score: Score) -> Mapping[str, Any] | None:
        """Return the next candidate's options, or None if there is none now. `started` is in order of creation."""
        known = max(0, len(started) + 1 - CONCURRENT_CANDIDATES)
        if not all(entry.rounds for entry in started[:known]):
            return None
        configs: list[dict[str, Json]] = [entry.searched for entry in started]
        history = [
            TrialRecord(entry.searched, score(entry.rounds[0]) if n < known else None)
            for n, entry in enumerate(started)
        ]
        trial = self._proposals.next(configs, lambda: history)
        return None if trial is None else configs[trial]

    def find_eliminated(self, started: Sequence[MergeEntry], round_: int, score: Score) -> Iterator[MergeEntry]:
        """Yield the candidates of a non-final rung that can no longer advance."""
        in_round = [entry for entry in started if len(entry.rounds) == round_ + 1 and entry.weights]
        in_round.sort(key=lambda entry: -score(entry.rounds[round_]))  # ties go to the earlier candidate
        yield from in_round[count_survivors(self._proposals.trials, ETA, round_ + 1) :]

    def is_over(self, started: Sequence[MergeEntry], round_: int) -> bool:
        """Return True once every candidate of this rung has been evaluated."""
        return sum(len(entry.rounds) > round_ for entry in started) == count_survivors(
            self._proposals.trials, ETA, round_
        )
