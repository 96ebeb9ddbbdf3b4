"""The nested MLflow runs of all trials of a Task, as they train and end."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from ripieno.orchestrator.engine.core.engine_interfaces import Observer, Strategy
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.search.ended_trials import TrialSource
from ripieno.orchestrator.search.strategy.checkpointed_trial_training import VALIDATION, get_numeric_param
from ripieno.orchestrator.search.strategy.hyperparameter_search_strategy import TrialSearch
from ripieno.orchestrator.search.strategy.trial_records import Trial
from ripieno.orchestrator.search.trial_settings_and_results import build_trial_rows, get_search_section, get_unit
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.tracking import ChildRun


def watch_task_trials(spec: Spec, strategy: Strategy) -> TrialSource | None:
    """Return the source of nested runs if every trial gets one."""
    if spec.tracking.trial_runs != "all" or not isinstance(strategy, TrialSearch):
        return None
    return _TaskTrials(spec, strategy)


def record_validations(
    spec: Spec, strategy: Strategy, add_record: Callable[[str, bytes, None], None]
) -> list[Observer]:
    """Return the observers that store the curves of those runs. They must precede the tracker."""
    if not spec.tracking.enabled or spec.tracking.trial_runs != "all" or not isinstance(strategy, TrialSearch):
        return []
    return [_ValidationLog(strategy, get_unit(spec), add_record)]


class _TaskTrials(TrialSource):
    def __init__(self, spec: Spec, strategy: TrialSearch) -> None:
        super().__init__(strategy)
        self._spec = spec
        self._strategy = strategy
        self._changes_configs = get_search_section(spec).method.name == "pbt"

    def _list_fixed(self, trial: Trial) -> Iterable[str]:
        return () if self._changes_configs else trial.config

    def _build_run(self, number: int) -> ChildRun:
        from ripieno.orchestrator.search.results.tables import build_ended_run

        table = self._strategy.table
        kept = table.kept if self._changes_configs else {}  # a kept trial has the configuration of its best weights
        part = replace(table, trials={number: table.trials[number]}, kept=kept)
        (row,) = build_trial_rows(part, self._strategy.settings.keep, self._strategy.settings.plan)
        return build_ended_run(self._spec, row, get_unit(self._spec))


class _ValidationLog:
    """Stores each validation as a report of its trial. Steps count the validations, which a worker cannot do."""

    def __init__(self, strategy: TrialSearch, unit: str, add_record: Callable[[str, bytes, None], None]) -> None:
        self._strategy = strategy
        self._unit = unit
        self._add_record = add_record
        self._attempt = time.time_ns()

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for completed in actions.completed:
            if completed.work.kind != "trial" or self._strategy.settings.plan.value(completed) is None:
                continue
            number = int(get_numeric_param(completed.work, "number"))
            trial = self._strategy.trials.get(number)
            if trial is None or trial.ended_s != completed.result.received_s:  # a run of the confirmation
                continue
            metrics = {name: value for name, value in completed.result.metrics.items() if name.startswith(VALIDATION)}
            metrics[self._unit] = trial.points[-1][0]
            now_ms = time.time_ns() // 1_000_000
            points = [(name, value, now_ms, len(trial.points)) for name, value in metrics.items()]
            record = {"child": f"trial-{number}", "attempt": self._attempt, "points": points}
            self._add_record(completed.result.worker, json.dumps(record).encode(), None)
