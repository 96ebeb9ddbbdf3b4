"""The trials of a Tune experiment from suggestion to end. The user's objects are called in the order of Ray Tune."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from functools import cached_property, partial
from math import inf
from types import SimpleNamespace
from typing import Any

from ray.tune.schedulers import FIFOScheduler, TrialScheduler
from ray.tune.search import Searcher
from ray.tune.search.variant_generator import format_vars
from ray.tune.utils import flatten_dict, merge_dicts

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.storage.tune_records import format_trial_id
from ripieno.orchestrator.search.trials.python_values import to_json_value
from ripieno.orchestrator.search.tune.added_trials import complete_config
from ripieno.orchestrator.search.tune.param_space import ParamSpace, Values, VariantSearcher
from ripieno.orchestrator.search.tune.tune_trial import FinishedSave, TuneTrial
from ripieno.orchestrator.search.tune.user_objects import UserObjects


@dataclass(frozen=True)
class TrialPlan:
    """The trials to create.

    Attributes:
        options: The arguments that all `Trial` objects share.
        total: Their expected number.
        most: The number at which the searcher is not asked again.
        max_live: The limit on unfinished trials.
        max_pending: The number that are suggested before they can start.
    """

    options: Mapping[str, Any]
    total: int
    most: int
    max_live: float
    max_pending: int


@dataclass
class Trials:
    """All trials, and those that are `live` (unfinished) or `pending`, in order."""

    all: list[TuneTrial] = field(default_factory=list)
    live: dict[TuneTrial, None] = field(default_factory=dict)
    pending: dict[TuneTrial, None] = field(default_factory=dict)
    is_complete: bool = False  # no more are created
    suggested: Any = None  # the searcher's last answer, until it is resolved
    resolved: list[Any] = field(default_factory=list)  # suggestions that have no trial yet
    iteration: int = 0


class TrialLifecycle:
    """Schedulers get this object in the place of Tune's controller."""

    _ordered_total: int | None = None  # replaces the plan's limit; see `limit_trials`

    def __init__(self, user: UserObjects, space: ParamSpace, plan: TrialPlan) -> None:
        self.user = user
        self.space = space
        self.plan = plan
        self.trials = Trials()
        self.root = ""
        self._checkpoint: Any = None  # of the result that the scheduler is judging

    @cached_property
    def changed(self) -> dict[TuneTrial, None]:
        """The trials whose status has changed since they were last published."""
        return {}

    @cached_property
    def packed(self) -> dict[TuneTrial, bytes]:
        """The records of trials that have ended, which every snapshot would otherwise encode again."""
        return {}

    def notify(self, hook: str, **info: Any) -> None:
        self.user.notify(hook, iteration=self.trials.iteration, trials=self.trials.all, **info)

    def add_trials(self) -> None:
        """Ask the searcher until enough trials are pending."""
        trials = self.trials
        plan = self.plan
        user = self.user
        while len(trials.pending) < plan.max_pending and len(trials.live) < plan.max_live and self.count_future():
            is_known_to_wait = user.recorded is not None and not user.recorded.get("suggest")
            if is_known_to_wait and user.recall("pending", None):  # the searcher sees its calls in the same order
                self._suggest(format_trial_id(len(trials.all)))
            if trials.is_complete or user.failure or is_known_to_wait:
                return
            trial_id = format_trial_id(len(trials.all))
            own = self._suggest(trial_id)
            suggestion = user.recall("suggest", own)
            if not isinstance(suggestion, tuple):
                trials.is_complete = suggestion == Searcher.FINISHED
                return
            if (trial := user.call(self._create_trial, trial_id, *suggestion)) is None:
                return
            if own is not suggestion and to_json_value(own) != to_json_value(suggestion):
                self._tell_searcher(trial, error=True)  # it would learn another configuration's result
                trial.is_foreign = not isinstance(user.searcher, VariantSearcher)
            del trials.resolved[:1]
            trials.all.append(trial)
            trials.is_complete = self._ordered_total is None and len(trials.all) >= plan.most
            self.queue_trial(trial)

    def count_future(self) -> int:
        """Estimate the number of trials that are yet to be created."""
        if self.trials.is_complete:
            return 0
        if self._ordered_total is None:
            return max(1, self.plan.total - len(self.trials.all))
        return max(0, self._ordered_total - len(self.trials.all))

    def reopen(self, left: int) -> None:
        """Ask the searcher for up to `left` more trials, even if it had reached its limit."""
        self.trials.is_complete = False
        if not isinstance(self.trials.suggested, dict):
            self.trials.suggested = None
        if isinstance(self.user.searcher, VariantSearcher):
            self.user.searcher.allow_more(left)

    def limit_trials(self, left: int) -> None:
        """Let only this many new trials start. Those that were created ahead stay until none is left."""
        unstarted = [trial for trial in self.trials.pending if trial.number is None]
        self._ordered_total = len(self.trials.all) - len(unstarted) + left
        if not left:
            self.trials.is_complete = True
            for trial in unstarted:
                self.stop_trial(trial)

    def add_given_trial(self, given: Mapping[str, Any]) -> list[TuneTrial]:
        """Queue and return a trial with these values, unless the user's code raises."""
        trials = self.trials
        user = self.user
        suggestion = user.recall("add", user.call(complete_config, self.space, given))
        trial = suggestion and user.call(self._create_trial, format_trial_id(len(trials.all)), *suggestion)
        if trial is None:
            return []
        self.await_searcher()
        if isinstance(trials.suggested, dict):  # the searcher has chosen other values for this ID
            trials.suggested = None
            self._tell_searcher(trial, error=True)
        trial.is_told = True
        trial.is_foreign = not isinstance(user.searcher, VariantSearcher)
        trials.all.append(trial)
        self.queue_trial(trial)
        return [trial]

    def await_searcher(self) -> None:
        """Wait until the searcher is idle, and keep a suggestion that it has made."""
        queue = self.user.searcher_queue
        queue.join()
        if queue.suggestion:
            self.trials.suggested = queue.suggestion.result()
            queue.suggestion = None

    def queue_trial(self, trial: TuneTrial) -> None:
        self._set_trial_status(trial, trial.PENDING)
        self.user.call(self.user.scheduler.on_trial_add, self, trial)

    def list_candidates(self) -> list[TuneTrial]:
        """Return the trials that may start, the scheduler's choice first."""
        scheduler = self.user.scheduler
        if type(scheduler).choose_trial_to_run is FIFOScheduler.choose_trial_to_run:  # it would scan all trials
            return [*self.trials.pending] or [trial for trial in self.trials.live if trial.status == trial.PAUSED]
        chosen = self.user.call(scheduler.choose_trial_to_run, self)
        return [*filter(None, [chosen]), *self.trials.pending]

    def start_trial(self, trial: TuneTrial) -> None:
        trial.init_local_path()
        self.notify("on_trial_start", trial=trial)
        self._set_trial_status(trial, trial.RUNNING)
        if trial.checkpoint:
            self.notify("on_trial_restore", trial=trial)

    def judge_result(self, trial: TuneTrial, result: dict[str, Any], checkpoint: Any, *, is_over: bool) -> str:
        """Pass a result to all objects, and return the scheduler's decision."""
        user = self.user
        result["config"] = _overlay(trial.config, result["config"]) if "config" in result else trial.config
        flat = flatten_dict(result)
        self._checkpoint = checkpoint
        is_stopped = user.recall("stop", bool(user.call(user.stopper.__call__, trial.trial_id, result)))
        decision: str = TrialScheduler.STOP
        if not (is_stopped or user.call(trial.should_stop, flat)):
            if not is_over:
                decision = user.recall("decide", user.call(user.scheduler.on_trial_result, self, trial, flat))
            trial.is_stopped_early = decision == TrialScheduler.STOP and not self._has_run_out(flat)
        if decision == TrialScheduler.STOP:
            result["done"] = True
        elif not trial.is_told and self._has_metric(flat):
            user.call_searcher(user.searcher.on_trial_result, trial.trial_id, flat)
        self.notify("on_trial_result", trial=trial, result=result)
        trial.update_last_result(result)
        return decision

    def complete_trial(self, trial: TuneTrial) -> None:
        """End a trial whose function has returned. As in Tune, the stopper sees its last result again."""
        trial.last_result["done"] = True
        if "config" in trial.last_result:
            self.user.call(self.user.stopper.__call__, trial.trial_id, trial.last_result)
        self.stop_trial(trial)

    def fail_trial(self, trial: TuneTrial) -> None:
        """End a trial that has failed, or queue it again within `max_failures`."""
        self.user.call(self.user.scheduler.on_trial_error, self, trial)
        if trial.should_recover():
            self.queue_trial(trial)
            self.notify("on_trial_recover", trial=trial)
        else:
            self._tell_searcher(trial, error=True)
            self._set_trial_status(trial, trial.ERROR)
            self.notify("on_trial_error", trial=trial)

    def stop_all(self) -> None:
        self.trials.is_complete = True
        for trial in [*self.trials.live]:
            trial.is_stopped_early = True
            self._set_trial_status(trial, trial.TERMINATED)
            if trial.number is not None:
                self.notify("on_trial_complete", trial=trial)

    # -- the interface that Tune offers to schedulers -----------------------------------------------------------------

    @property
    def search_alg(self) -> Any:
        self.user.searcher_queue.join()
        return SimpleNamespace(searcher=self.user.searcher)

    def get_trials(self) -> list[TuneTrial]:
        return self.trials.all

    def get_live_trials(self) -> set[TuneTrial]:
        return set(self.trials.live)

    def pause_trial(self, trial: TuneTrial, should_checkpoint: bool = True) -> None:
        if trial.status == trial.RUNNING:
            self._set_trial_status(trial, trial.PAUSED)

    def stop_trial(self, trial: TuneTrial) -> None:
        user = self.user
        if trial.is_finished():
            return
        flat = flatten_dict(trial.last_result)
        is_running = trial.status == trial.RUNNING
        if is_running:
            user.call(user.scheduler.on_trial_complete, self, trial, flat)
        else:
            user.call(user.scheduler.on_trial_remove, self, trial)
        self._tell_searcher(trial, result=flat if is_running and self._has_metric(flat) else None)
        if trial.number is not None:
            self.notify("on_trial_complete", trial=trial)
        self._set_trial_status(trial, trial.TERMINATED)
        trial.metric_n_steps.clear()  # most of its memory

    def _schedule_trial_save(self, trial: TuneTrial, result: Any = None) -> FinishedSave:
        trial.lent = self._checkpoint
        return FinishedSave(trial.lent, trial.latest_checkpoint_result.metrics if trial.lent else result)

    def _set_trial_status(self, trial: TuneTrial, status: str) -> None:
        trial.set_status(status)
        self.changed[trial] = None
        self.packed.pop(trial, None)
        groups = (self.trials.live, not trial.is_finished()), (self.trials.pending, status == trial.PENDING)
        for group, is_member in groups:
            if is_member:
                group[trial] = None
            else:
                group.pop(trial, None)

    # -- helpers ------------------------------------------------------------------------------------------------------

    def _suggest(self, trial_id: str) -> Any:
        """Return a configuration with its chosen values, `Searcher.FINISHED`, or None."""
        trials, searcher = self.trials, self.user.searcher
        if trials.resolved:
            return trials.resolved[0]
        if trials.suggested is None:
            queue = self.user.searcher_queue
            earlier = queue.suggestion
            trials.suggested = queue.take_suggestion(partial(self.user.call, searcher.suggest, trial_id))
            if queue.suggestion not in (None, earlier):
                self.user.recall("pending", True)
        if not isinstance(config := trials.suggested, dict):
            return config
        if isinstance(searcher, VariantSearcher):
            values = searcher.values
        else:
            values = {(name,): value for name, value in flatten_dict(config).items()}
            config = merge_dicts(self.space.encoded, deepcopy(config))
        trials.resolved = self.user.call(self.space.resolve, config, values) or []
        if not trials.resolved:
            return None
        trials.suggested = None
        return trials.resolved[0]

    def _create_trial(self, trial_id: str, config: dict[str, Any], values: Values) -> TuneTrial:
        chosen = {"/".join(map(str, path)): value for path, value in values.items()}
        labels = {tuple(map(str, path)): to_json_value(value) for path, value in values.items()}
        tag = f"{int(trial_id)}_{format_vars(labels)}".rstrip("_")
        options = {**self.plan.options, "evaluated_params": chosen, "experiment_tag": tag}
        trial = TuneTrial(config=config, trial_id=trial_id, stub=True, **options)
        trial.root = self.root
        trial.create_placement_group_factory()
        return trial

    def _tell_searcher(self, trial: TuneTrial, result: Any = None, *, error: bool = False) -> None:
        if not trial.is_told:
            trial.is_told = True
            self.user.call_searcher(
                self.user.searcher.on_trial_complete, trial_id=trial.trial_id, result=result, error=error
            )
        elif trial.is_foreign and result:
            self.user.call_searcher(self._add_foreign_result, trial, result)

    def _add_foreign_result(self, trial: TuneTrial, result: Any) -> None:
        searcher = getattr(self.user.searcher, "searcher", self.user.searcher)
        try:
            searcher.add_evaluated_point(trial.evaluated_params, result[searcher.metric])
        except Exception:  # the method is optional
            Warn.WEAKER.issue(
                f"{type(searcher).__name__} lacks the results of added trials and of those before a crash", stacklevel=2
            )

    def _has_metric(self, flat: Mapping[str, Any]) -> bool:
        metric = getattr(getattr(self.user.searcher, "searcher", self.user.searcher), "metric", None)
        return not isinstance(metric, str) or metric in flat

    def _has_run_out(self, flat: Mapping[str, Any]) -> bool:
        """Return True if a trial has had the most time that its scheduler allows. Only its status depends on this."""
        settings = vars(self.user.scheduler)
        return bool(
            flat.get(settings.get("_time_attr", ""), 0) >= settings.get("_max_t", settings.get("_max_t_attr", inf))
        )


def _overlay(config: Any, changes: Any) -> Any:
    """Merge nested dicts. Unlike Tune's `merge_dicts`, this does not copy the objects in them."""
    if not (isinstance(config, dict) and isinstance(changes, dict)):
        return changes
    return {**config, **{name: _overlay(config.get(name), value) for name, value in changes.items()}}
