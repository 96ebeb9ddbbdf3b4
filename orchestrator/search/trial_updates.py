"""The changes to the trials of any search strategy, as records of its outcome log."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Set
from dataclasses import replace
from itertools import islice

import msgspec

from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.engine.outcomes.outcome_records import TrialUpdate
from ripieno.orchestrator.records.trial_table_rows import TrialRow
from ripieno.orchestrator.search.autohas.strategy.autohas import Autohas
from ripieno.orchestrator.search.autohas.strategy.supernet_search import SupernetSearch
from ripieno.orchestrator.search.objective_function_search_results import build_objective_rows
from ripieno.orchestrator.search.strategy.hyperparameter_search_strategy import Phase, TrialSearch
from ripieno.orchestrator.search.strategy.objective_function_search import ObjectiveTrials
from ripieno.orchestrator.search.strategy.trial_records import Status, Trial
from ripieno.orchestrator.search.trial_settings_and_results import (
    build_trial_rows,
    build_trial_settings,
    get_search_section,
    get_trial_defaults,
    get_unit,
)
from ripieno.orchestrator.spec import Spec

REFRESH_S = 1.0
"""A running trial is described again once it has a result that is this much newer."""


class TrialChanges:
    """Finds the trials that have changed. Cost: O(running and kept trials) per event batch."""

    def __init__(self, spec: Spec, strategy: Strategy) -> None:
        search = get_search_section(spec)
        self._metadata = {"metric": search.metric, "mode": search.direction, "unit": get_unit(spec)}
        is_objective = isinstance(strategy, ObjectiveTrials)
        self._source = _ObjectiveSource(spec, strategy) if is_objective else _TaskSource(spec, strategy)
        self._count = 0
        self._running: dict[int, float] = {}  # the time of each trial's last described result
        self._ranking: list[int] = []

    def describe_all(self) -> TrialUpdate:
        update = self._describe(self._source.trials)
        update.metadata = self._metadata
        return update

    def describe_changes(self) -> TrialUpdate | None:
        """Describe the changes since the last description. Call it after each event batch."""
        trials = self._source.trials
        changed = {*islice(reversed(trials.keys()), len(trials) - self._count)}
        changed |= self._source.list_active() - self._running.keys()
        for number, described_s in self._running.items():
            if trials[number].status is not Status.RUNNING or trials[number].ended_s >= described_s + REFRESH_S:
                changed.add(number)
        return self._describe(changed) if changed else None

    def _describe(self, numbers: Collection[int]) -> TrialUpdate:
        trials = self._source.trials
        update = self._source.describe(numbers, self._ranking)
        self._count = len(trials)
        self._ranking = update.ranking
        for number in numbers:
            if trials[number].status is Status.RUNNING:
                self._running[number] = trials[number].ended_s
            else:
                self._running.pop(number, None)
        return update


class _ObjectiveSource:
    def __init__(self, spec: Spec, strategy: Strategy) -> None:
        assert isinstance(strategy, ObjectiveTrials)
        self._strategy = strategy
        self._keep = get_search_section(spec).keep

    @property
    def trials(self) -> dict[int, Trial]:
        return self._strategy.progress.trials

    def list_active(self) -> Set[int]:
        return {number for number in self._strategy.progress.active if self.trials[number].status is Status.RUNNING}

    def describe(self, numbers: Collection[int], leaders: Collection[int]) -> TrialUpdate:
        """Describe some trials. The best ones are among them and the earlier `leaders`, unless one of those changed."""
        state = self._strategy.progress
        update = _encode_rows(build_objective_rows(self._strategy, numbers))
        if any(number in numbers for number in leaders):
            update.ranking = self._strategy.list_best(self._keep)
        elif ended := [number for number in numbers if state.trials[number].status is not Status.RUNNING]:
            update.ranking = self._strategy.list_best(self._keep, [*leaders, *ended])
        else:
            update.ranking = [*leaders]
        update.front = [*state.front]
        update.saved = {n: state.checkpoints[n].ref for n in update.ranking if n in state.checkpoints}
        return update


class _TaskSource:
    def __init__(self, spec: Spec, strategy: Strategy) -> None:
        assert isinstance(strategy, TrialSearch | Autohas | SupernetSearch)
        self._strategy = strategy
        self._keep = get_search_section(spec).keep
        self._phase = Phase.SEARCH
        self._plan = build_trial_settings(spec)
        self._defaults = get_trial_defaults(get_search_section(spec))

    @property
    def trials(self) -> dict[int, Trial]:
        return self._strategy.table.trials

    def list_active(self) -> Set[int]:
        """Return the trials in training; all of them after the search phase, whose end stops the paused ones."""
        if not isinstance(self._strategy, TrialSearch):
            return set()
        if (phase := self._strategy.state[0].phase) is not self._phase:
            self._phase = phase
            return self.trials.keys()
        return set(self._strategy.list_active())

    def describe(self, numbers: Collection[int], leaders: Collection[int]) -> TrialUpdate:
        """Describe some trials. With one objective, the best ones are among them and the earlier `leaders`."""
        table = self._strategy.table
        kept = table.kept if table.front else {n: table.kept[n] for n in (*leaders, *numbers) if n in table.kept}
        part = msgspec.structs.replace(table, trials={n: table.trials[n] for n in numbers}, kept=kept)
        best = part.best(self._keep)
        update = _encode_rows(build_trial_rows(part, self._keep, self._plan))
        update.ranking = [item.trial for item in best]
        update.front = [*table.front]
        update.saved = {item.trial: (item.weights, self._defaults.build_model_arguments(item.config)) for item in best}
        return update


def _encode_rows(rows: Iterable[TrialRow]) -> TrialUpdate:
    update = TrialUpdate()
    encode = msgspec.msgpack.encode
    for row in rows:
        update.rows[row.trial] = msgspec.Raw(encode(replace(row, points=(), rank=None, on_front=False)))
        update.points[row.trial] = msgspec.Raw(encode(row.points))
    return update
