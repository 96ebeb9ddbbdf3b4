"""The advisor that asks and tells a user's `optuna.Study`, whose storage therefore has each trial at once."""

from __future__ import annotations

import json
import pickle
import warnings
from collections.abc import Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import datetime
from math import isnan
from typing import Any

import optuna
from optuna.distributions import BaseDistribution, CategoricalDistribution
from optuna.trial import FrozenTrial, TrialState

from ripieno.orchestrator.core.objective_function_trial_requests import TrialDetails
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.search_objectives.objective_pickling import dump_bytes, dump_text, load_text
from ripieno.orchestrator.search_objectives.optuna_storage_views import (
    EXHAUSTIVE_SAMPLERS,
    RetryingStorage,
    StorageUnavailable,
    has_unclaimed_points,
    replace_storage,
)
from ripieno.orchestrator.search_objectives.python_values import to_json_value, to_plain
from ripieno.orchestrator.searching.advisor_interface import Advice, AdvisedRun, Request
from ripieno.private_names import get_private, set_private

STATES = {"done": TrialState.COMPLETE, "stopped": TrialState.PRUNED, "failed": TrialState.FAIL}


@dataclass
class _Progress:
    """The number of trials that the run has `left` to start, and the last known state of the others by number."""

    left: int
    trials: dict[int, FrozenTrial] = field(default_factory=dict)


class StudyAdvisor:
    """An `Advisor`. A trial that was interrupted runs again with the values that it has drawn."""

    def __init__(self, study: optuna.Study, trials: int) -> None:
        self.failure: tuple[str, BaseException] | None = None
        self._given = self._study = study
        self._progress = _Progress(trials)
        self._running: dict[int, optuna.Trial] = {}
        self._unfinished: set[int] = set()
        self._choices: dict[str, BaseDistribution] = {}
        self._last_id: int | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        try:
            return _load_advisor, (dump_bytes(self._given), self._progress.left, "")
        except Exception as error:  # the user's objects may raise anything
            why = f"the study with its {type(self._given.sampler).__name__} cannot be pickled ({error})"
            warnings.warn(f"{why}, so `ripieno resume` cannot continue this search", stacklevel=2)
            return _load_advisor, (b"", 0, why)

    def restore(self, folder: str, saved: str, missed: Sequence[tuple[Request, Advice]]) -> None:
        sampler = b""
        if saved:
            self._progress, sampler = load_text(saved)
        for _, advice in missed:
            if advice.notes:
                self._progress.left, changed = load_text(advice.notes)
                self._progress.trials |= changed
        if sampler and not missed:
            self._given.sampler = pickle.loads(sampler)
        elif self._progress.trials:
            self._given.sampler.reseed_rng()  # it would repeat its draws
        self._study = replace_storage(self._given, RetryingStorage(_get_storage(self._given), bool))
        stored = self._study.get_trials(deepcopy=False)
        for number, trial in self._progress.trials.items():
            _store_trial(self._study, trial, stored[trial.number] if trial.number < len(stored) else None)
            self._last_id = _get_id(trial)
            if not trial.state.is_finished():
                self._unfinished.add(number)

    def open(self, run: AdvisedRun) -> None:
        self._study = replace_storage(self._given, RetryingStorage(_get_storage(self._given), run.is_stopped))
        for trial in self._study.get_trials(deepcopy=False):
            self._choices = trial.distributions | self._choices

    def save(self) -> str:
        sampler = b""
        with suppress(Exception):  # `__reduce__` has warned
            sampler = dump_bytes(self._study.sampler)
        return dump_text((self._progress, sampler))

    def close(self, *, is_finished: bool) -> None:
        for trial in self._running.values():  # as after Ctrl-C in `optimize`
            with suppress(StorageUnavailable, RuntimeError):
                _get_storage(self._study).set_trial_state_values(_get_id(trial), TrialState.FAIL)

    def answer(self, request: Request) -> Advice:
        progress = self._progress
        known, left = progress.trials.get(request.trial), progress.left
        handle = {"ask": self._choose, "start": self._start, "tell": self._receive, "end": self._end}[request.kind]
        try:
            advice = handle(request)
        except Exception as error:
            is_outage = isinstance(error, StorageUnavailable)
            self.failure = self.failure or (
                "the study's database" if is_outage else type(self._study.sampler).__name__,
                error,
            )
            advice = Advice()
        if (trial := progress.trials.get(request.trial)) is not known or left != progress.left:
            advice.notes = dump_text((progress.left, {request.trial: trial} if trial else {}))
        advice.demand = progress.left + len(self._unfinished)
        return advice

    def _choose(self, request: Request) -> Advice:
        study = self._study
        if self.failure or not self._progress.left:
            return Advice()
        if isinstance(study.sampler, EXHAUSTIVE_SAMPLERS) and self._last_id is not None:
            running = [_get_id(trial) for trial in self._running.values()]
            if not has_unclaimed_points(study, running, self._last_id):
                self._progress.left = self._progress.left if running else 0
                return Advice()
        self._add_running(request.trial, study.ask())
        self._progress.left -= 1
        return Advice(trial=request.trial)

    def _add_running(self, number: int, trial: optuna.Trial) -> None:
        self._note_trial(number, trial)
        self._running[number] = trial
        self._unfinished.add(number)
        self._last_id = _get_id(trial)

    def _note_trial(self, number: int, trial: optuna.Trial) -> None:
        self._progress.trials[number] = _copy_stored(self._study, trial)

    def _start(self, request: Request) -> Advice:
        study = self._study
        if request.trial not in self._running:  # an earlier engine started it
            self._add_running(request.trial, optuna.Trial(study, _get_id(self._progress.trials[request.trial])))
        trial = deepcopy(self._progress.trials[request.trial])
        trial.intermediate_values = {}
        attributes = {
            "study_name": study.study_name,
            "_study_id": get_private(study, "_study_id"),
            "_directions": study.directions,
        }
        return Advice(reply=dump_text((trial, attributes)), checkpoint=request.checkpoint)

    def _receive(self, request: Request) -> Advice:
        if not request.messages:
            return Advice()
        ((name, arguments, options),) = map(load_text, request.messages)
        try:
            return Advice(reply=dump_text((self._execute(request.trial, name, arguments, options), None)))
        except StorageUnavailable:
            raise
        except Exception as error:  # as in `optimize`, it is raised inside the objective
            return Advice(reply=dump_text((None, error)))

    def _execute(self, number: int, name: str, arguments: Sequence[Any], options: dict[str, Any]) -> Any:
        study, trial = self._study, self._running[number]
        match name:
            case "suggest":
                value = self._suggest(trial, *arguments)
                self._note_trial(number, trial)
                return value
            case "should_prune":
                set_private(trial, "_cached_frozen_trial", _copy_stored(study, trial))
                return trial.should_prune()
            case "stop":
                self._progress.left = 0
                return None
            case "sampler" | "pruner":
                return getattr(study, name)
        return getattr(_get_storage(study), name)(*arguments, **options)

    def _suggest(self, trial: optuna.Trial, name: str, distribution: BaseDistribution) -> Any:
        """Return a number, or the index of a choice. Unpickled choices equal earlier ones only by their labels."""
        first = self._choices.setdefault(name, distribution)
        if _describe_kind(first) != (kind := _describe_kind(distribution)):
            alias = f"{name} {kind}"
            warnings.warn(
                f"Optuna cannot change a parameter's choices or scale, so the study has {alias!r}", stacklevel=2
            )
            return self._suggest(trial, alias, distribution)
        if isinstance(first, CategoricalDistribution):
            return int(first.to_internal_repr(get_private(trial, "_suggest")(name, first)))
        return get_private(trial, "_suggest")(name, distribution)

    def _end(self, request: Request) -> Advice:
        study = self._study
        is_invalid = request.status == "done" and (not request.values or any(map(isnan, request.values)))
        state = TrialState.FAIL if is_invalid else STATES[request.status]
        values = list(request.values) if state is TrialState.COMPLETE else None
        ended = self._progress.trials[request.trial] = deepcopy(self._progress.trials[request.trial])
        ended.state = state  # journaled even if `tell` fails
        ended.values = values
        ended.datetime_complete = datetime.now()
        self._unfinished.discard(request.trial)
        ended = study.tell(self._running.pop(request.trial, ended.number), values, state, skip_if_finished=True)
        self._progress.trials[request.trial] = ended
        is_exhaustive = isinstance(study.sampler, EXHAUSTIVE_SAMPLERS)  # `_choose` asks those
        if get_private(study, "_stop_flag") and not is_exhaustive:
            self._progress.left = 0
        return Advice(details=_describe_ended(ended))


def _load_advisor(study: bytes, trials: int, problem: str) -> StudyAdvisor:
    if problem:
        raise BadInput(f"the search cannot continue, because {problem}. Call ripieno.search with the study again.")
    return StudyAdvisor(pickle.loads(study), trials)


def _describe_kind(distribution: BaseDistribution) -> Any:
    if isinstance(distribution, CategoricalDistribution):
        return to_json_value(distribution.choices)
    return f"{type(distribution).__name__}{' log' * getattr(distribution, 'log', False)}"


def _describe_ended(trial: FrozenTrial) -> TrialDetails:
    record = {
        "state": trial.state.name,
        "values": trial.values,
        "intermediate_values": [*trial.intermediate_values.items()],
        "system_attrs": to_plain(trial.system_attrs),
    }
    details = TrialDetails(optuna={"record": json.dumps(record, default=repr)})
    details.attributes = {
        str(key): json.dumps(to_plain(value), default=repr) for key, value in trial.user_attrs.items()
    }
    if violated := [name for name, value in trial.constraints.items() if value > 0]:
        details.optuna["violated"] = violated[0]
    return details


def _get_id(trial: optuna.Trial | FrozenTrial) -> int:
    return int(get_private(trial, "_trial_id"))


def _get_storage(study: optuna.Study) -> Any:
    return get_private(study, "_storage")


def _copy_stored(study: optuna.Study, trial: optuna.Trial) -> Any:
    return deepcopy(_get_storage(study).get_trial(_get_id(trial)))


def _store_trial(study: optuna.Study, trial: FrozenTrial, stored: FrozenTrial | None) -> None:
    """Give a study a journaled trial that it lacks. `stored` is its trial of the same number."""
    storage = _get_storage(study)
    is_same = stored is not None and stored.datetime_start == trial.datetime_start
    if stored is not None and is_same and stored.state is trial.state:
        return
    if stored is None or not (stored.state is TrialState.WAITING or (is_same and not stored.state.is_finished())):
        set_private(trial, "_trial_id", storage.create_new_trial(get_private(study, "_study_id"), trial))
        trial.number = storage.get_trial_number_from_id(_get_id(trial))
        return
    trial_id = _get_id(stored)
    set_private(trial, "_trial_id", trial_id)
    storage.set_trial_state_values(trial_id, TrialState.RUNNING)
    for name in trial.params.keys() - stored.params.keys():
        distribution = trial.distributions[name]
        storage.set_trial_param(trial_id, name, distribution.to_internal_repr(trial.params[name]), distribution)
    for step, value in trial.intermediate_values.items():
        storage.set_trial_intermediate_value(trial_id, step, value)
    for key, value in trial.user_attrs.items():
        storage.set_trial_user_attr(trial_id, key, value)
    for key, value in trial.system_attrs.items():
        storage.set_trial_system_attr(trial_id, key, value)
    storage.set_trial_state_values(trial_id, trial.state, trial.values)
