"""The nested MLflow runs of a search, as its trials run and end."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable

from msgspec.structs import replace

from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.records.trial_table_rows import TrialRow, format_config_value
from ripieno.orchestrator.runtime.result_files.final_results_payload import STATUS
from ripieno.orchestrator.search.strategy.objective_function_search import ObjectiveTrials
from ripieno.orchestrator.search.strategy.search_steering import SteeredSearch
from ripieno.orchestrator.search.strategy.trial_records import Status, Trial
from ripieno.orchestrator.search.trial_settings_and_results import build_trial_row
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.tracking import ChildRun
from ripieno.orchestrator.tracking.failure_tags import CAUSE

BACKLOG_LIMIT = 100
"""The most trials that the end of a search waits for in the default database, which takes about 30 per second."""


class TrialSource(ABC):
    """A `ChildSource` of trials. One that is continued is listed again when it ends again.

    A paused trial does not count as ended, because its configuration may change and MLflow's parameters cannot.
    Cost: O(running trials) per call of `list_ended`.
    """

    backlog_limit: int | None = None

    def __init__(self, search: SteeredSearch) -> None:
        self._search = search
        self._seen = len(search.settings.earlier)
        self._running: set[int] = set()

    def list_ended(self, *, is_over: bool) -> list[int]:
        numbers = {*self._running, *range(self._seen, len(self._search.trials))}
        self._seen = len(self._search.trials)
        self._running = {n for n in (*numbers, *self._search.list_active()) if not self._has_ended(n)}
        if not is_over:
            self._running.update(filter(self._search.is_paused, numbers))
        return sorted(numbers - self._running)

    def describe(self, number: int) -> ChildRun | None:
        return self._build_run(number) if self._has_ended(number) else None

    def describe_running(self) -> list[ChildRun]:
        children = []
        for number in sorted(self._running & self._search.trials.keys()):
            trial = self._search.trials[number]
            names = {*self._list_fixed(trial)}
            params = {name: format_config_value(value) for name, value in trial.config.items() if name in names}
            tags = {STATUS: Status.RUNNING.value}
            children.append(ChildRun(f"trial-{number}", f"trial {number}", params, [], trial.began_s, tags=tags))
        return children

    def _has_ended(self, number: int) -> bool:
        trial = self._search.trials.get(number)
        return trial is not None and trial.status is not Status.RUNNING

    @abstractmethod
    def _list_fixed(self, trial: Trial) -> Iterable[str]:
        """Return the names of a running trial's parameters that will not change."""

    @abstractmethod
    def _build_run(self, number: int) -> ChildRun: ...


class EndedTrials(TrialSource):
    """The trials of a function or command."""

    def __init__(self, spec: Spec, strategy: ObjectiveTrials) -> None:
        super().__init__(strategy)
        self._strategy = strategy
        self._is_tune = bool(spec.search and spec.search.advisor == "tune")
        self._is_optuna = bool(spec.search and spec.search.is_optuna) and not self._is_tune
        is_default = spec.tracking.trial_runs == "auto" and spec.tracking.uri is None
        self.backlog_limit = BACKLOG_LIMIT if is_default else None

    def _list_fixed(self, trial: Trial) -> Iterable[str]:
        advisor = getattr(self._strategy, "advisor", None)
        may_change = self._strategy.settings.needs_checkpoints or getattr(advisor, "changes_configs", self._is_tune)
        return () if may_change else trial.distributions if self._is_optuna else trial.config

    def _build_run(self, number: int) -> ChildRun:
        return build_trial_run(self._strategy, number)


def watch_trials(spec: Spec, strategy: Strategy) -> EndedTrials | None:
    """Return the source of nested runs if every trial gets one. By default, a command creates its own."""
    assert isinstance(strategy, ObjectiveTrials)
    return EndedTrials(spec, strategy) if logs_every_trial(spec) else None


def logs_every_trial(spec: Spec) -> bool:
    choice = spec.tracking.trial_runs
    return choice == "all" or (choice == "auto" and spec.searches_objective and not spec.runs_command)


def build_trial_run(strategy: ObjectiveTrials, number: int, *, is_kept: bool = False) -> ChildRun:
    """Return a trial's nested run. The status of a kept trial is final, so it is also a parameter."""
    trial, settings = strategy.trials[number], strategy.settings
    row = build_trial_row(number, trial, settings.mode, None, rank=None, config=trial.config, metrics=trial.others)
    child = convert_trial_row(row, settings.metric, has_logged_curves=number >= len(settings.earlier))
    return replace(child, params={"status": row.status, **child.params}) if is_kept else child


def convert_trial_row(row: TrialRow, metric: str, *, has_logged_curves: bool) -> ChildRun:
    """Return the nested run of a function's or command's trial. Its worker may have logged the curves already."""
    last = round(row.epochs)
    metrics = [(metric, reported, round(step)) for step, reported in row.points]
    if row.value is not None and metrics[-1:] != [(metric, row.value, last)]:
        last += bool(metrics)
        metrics.append((metric, row.value, last))
    if has_logged_curves:
        del metrics[:-1]
    metrics += [(name, other, last) for name, other in row.metrics.items()]
    return ChildRun(
        f"trial-{row.trial}",
        f"trial {row.trial}",
        {name: format_config_value(chosen) for name, chosen in row.config.items()},
        metrics,
        row.began_s,
        max(row.began_s, row.ended_s),
        outcome="failed" if row.status in (Status.FAILED, Status.DIVERGED) else "done",
        tags={STATUS: str(row.status), CAUSE: row.cause},
    )
