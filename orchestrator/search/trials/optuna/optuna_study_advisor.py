"""The advisor that asks and tells a user's `optuna.Study`, whose storage therefore has each trial at once."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from itertools import count
from math import isnan
from typing import Any

import optuna
from optuna.distributions import BaseDistribution, CategoricalDistribution
from optuna.trial import FrozenTrial, TrialState

from ripieno._shared.pickled_code import load_pickle
from ripieno._shared.private_names import get_private, set_private
from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.text_sanitizing import list_uri_secrets
from ripieno.orchestrator.engine.core.journaled_choices import DATABASE, SAMPLER, get_background
from ripieno.orchestrator.engine.core.objective_function_trial_requests import TrialDetails
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.search.methods.advisor_interface import Advice, AdvisedRun, Request
from ripieno.orchestrator.search.trials.objective_pickling import dump_bytes, dump_text, load_text
from ripieno.orchestrator.search.trials.optuna.optuna_storage_views import (
    EXHAUSTIVE_SAMPLERS,
    RetryingStorage,
    StorageUnavailable,
    has_unclaimed_points,
    is_bound_to_thread,
    replace_storage,
)
from ripieno.orchestrator.search.trials.optuna.optuna_trial import describe_end, encode_attribute
from ripieno.orchestrator.search.trials.python_values import to_json_value

STATES = {"done": TrialState.COMPLETE, "stopped": TrialState.PRUNED, "failed": TrialState.FAIL}
WRITES = {"set_trial_intermediate_value": "intermediate_values", "set_trial_user_attr": "user_attrs"}
"""The storage's methods that a trial does not wait for, with the fields that they change."""


@dataclass
class _Progress:
    """The number of trials that the run has `left` to start, and the last known state of the others by number.

    A finished trial lacks its `datetime_complete` until the study has been told.
    """

    left: int
    trials: dict[int, FrozenTrial] = field(default_factory=dict)


@dataclass
class _Attempt:
    """A running trial, with its jobs in the `Background`. After a resume, its first question creates `trial`."""

    trial_id: int
    trial: optuna.Trial | None = None
    writes: list[Future[Any]] = field(default_factory=list)
    questions: dict[int, Future[tuple[str, FrozenTrial | None]]] = field(default_factory=dict)  # by ticket


class StudyAdvisor:
    """An `Advisor`. A trial that was interrupted runs again with the values that it has drawn.

    Jobs in the `Background` call the study: its sampler in one lane, and its pruner and storage in the other. Only the
    engine's thread changes the progress, so that always agrees with the journal.
    """

    def __init__(self, study: optuna.Study, trials: int) -> None:
        self.failure: tuple[str, BaseException] | None = None
        self._given = self._study = study
        self._progress = _Progress(trials)
        self._running: dict[int, _Attempt] = {}
        self._asking: dict[bool, Future[tuple[optuna.Trial, FrozenTrial] | bool]] = {}  # True for an added trial
        self._telling: dict[int, Future[FrozenTrial]] = {}
        self._last_jobs: dict[str, Future[Any]] = {}  # by lane
        self._tickets = count()
        self._unfinished: set[int] = set()
        self._choices: dict[str, BaseDistribution] = {}
        self._last_id: int | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        try:
            study = dump_bytes(self._given)
        except Exception as error:  # the user's objects may raise anything
            why = f"the study with its {type(self._given.sampler).__name__} cannot be pickled ({error})"
        else:
            if not list_uri_secrets(study.decode(errors="replace")):
                return _load_advisor, (study, self._progress.left, "")
            why = "the study is not stored with the password in its URL (PostgreSQL also reads it from PGPASSWORD)"
        Warn.SLOWER.issue(f"{why}, so `ripieno resume` cannot continue this search", stacklevel=2)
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
            self._given.sampler = load_pickle(sampler)
        elif self._progress.trials:
            self._given.sampler.reseed_rng()  # it would repeat its draws
        self._study = replace_storage(self._given, RetryingStorage(_get_storage(self._given), bool))
        stored = self._study.get_trials(deepcopy=False)
        for number, trial in self._progress.trials.items():
            _store_trial(self._study, trial, stored[trial.number] if trial.number < len(stored) else None)
            self._last_id = _get_id(trial)
            if trial.datetime_complete is None:
                self._unfinished.add(number)

    def open(self, run: AdvisedRun) -> None:
        self._study = replace_storage(self._given, RetryingStorage(_get_storage(self._given), run.is_stopped))
        for trial in self._study.get_trials(deepcopy=False):
            self._choices = trial.distributions | self._choices

    def save(self) -> str:
        sampler = b""
        with suppress(Exception):  # `__reduce__` has warned
            if SAMPLER not in self._last_jobs or self._last_jobs[SAMPLER].done():  # or else a resume reseeds it
                sampler = dump_bytes(self._study.sampler)
        return dump_text((self._progress, sampler))

    def close(self, *, is_finished: bool) -> None:
        wait(self._last_jobs.values())
        unfinished = [attempt.trial_id for attempt in self._running.values()]
        answers = [job.result() for job in self._asking.values() if not job.exception()]
        unfinished += [_get_id(asked[0]) for asked in answers if isinstance(asked, tuple)]
        for trial_id in unfinished:  # as after Ctrl-C in `optimize`
            with suppress(StorageUnavailable, RuntimeError):
                _get_storage(self._study).set_trial_state_values(trial_id, TrialState.FAIL)

    def answer(self, request: Request) -> Advice:
        progress = self._progress
        known, left = progress.trials.get(request.trial), progress.left
        handlers = {
            "ask": self._choose,
            "start": self._start,
            "tell": self._receive,
            "end": self._end,
            "steer": self._steer,
        }
        try:
            advice = handlers[request.kind](request)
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

    def _submit(self, lane: str, compute: Callable[[], Any], *, in_place: bool) -> Future[Any]:
        in_place = in_place or is_bound_to_thread(_get_storage(self._given))
        self._last_jobs[lane] = get_background().submit(lane, compute, in_place=in_place)
        return self._last_jobs[lane]

    def _steer(self, request: Request) -> Advice:
        self._progress.left = request.left or 0
        return Advice()

    def _choose(self, request: Request) -> Advice:
        is_added = bool(request.config)
        if self.failure or not (self._progress.left or is_added):
            return Advice()
        if is_added not in self._asking:
            running = [attempt.trial_id for attempt in self._running.values()]
            ask = partial(self._ask_added, dict(request.config)) if is_added else partial(self._ask, running)
            self._asking[is_added] = self._submit(SAMPLER, ask, in_place=request.is_alone)
        if not (request.is_alone or self._asking[is_added].done()):
            return Advice(is_pending=True)
        job = self._asking.pop(is_added)
        if isinstance(asked := job.result(), bool):
            self._progress.left = self._progress.left if asked else 0
            return Advice()
        trial, self._progress.trials[request.trial] = asked
        self._add_running(request.trial, _Attempt(_get_id(trial), trial))
        self._progress.left = max(0, self._progress.left - 1)
        return Advice(trial=request.trial)

    def _ask(self, running: list[int]) -> tuple[optuna.Trial, FrozenTrial] | bool:
        """Return a new trial with its record, or else whether there may be one later."""
        study = self._study
        if self._was_stopped():
            return False
        is_exhaustive = isinstance(study.sampler, EXHAUSTIVE_SAMPLERS)
        if is_exhaustive and self._last_id is not None and not has_unclaimed_points(study, running, self._last_id):
            return bool(running)
        trial = study.ask()
        return trial, _copy_stored(study, trial)

    def _ask_added(self, config: dict[str, Any]) -> tuple[optuna.Trial, FrozenTrial]:
        self._study.enqueue_trial(config)
        trial = self._study.ask()
        return trial, _copy_stored(self._study, trial)

    def _was_stopped(self) -> bool:
        is_exhaustive = isinstance(self._study.sampler, EXHAUSTIVE_SAMPLERS)  # `_ask` asks those
        return bool(get_private(self._study, "_stop_flag")) and not is_exhaustive

    def _add_running(self, number: int, attempt: _Attempt) -> None:
        self._running[number] = attempt
        self._unfinished.add(number)
        self._last_id = attempt.trial_id

    def _start(self, request: Request) -> Advice:
        study = self._study
        if request.trial not in self._running:  # an earlier engine started it
            self._add_running(request.trial, _Attempt(_get_id(self._progress.trials[request.trial])))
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
        attempt = self._running[request.trial]
        try:
            while attempt.writes and attempt.writes[0].done():
                attempt.writes.pop(0).result()
            return Advice(reply=self._reply(request, name, arguments, options))
        except StorageUnavailable:
            raise
        except Exception as error:  # as in `optimize`, it is raised inside the objective
            return Advice(reply=dump_text((None, error)))

    def _reply(self, request: Request, name: str, arguments: Sequence[Any], options: dict[str, Any]) -> str:
        attempt = self._running[request.trial]
        if name == "redeem":
            return self._redeem(request, *arguments)
        if name == "stop":
            self._progress.left = 0
        elif name in WRITES and not options and arguments[0] == attempt.trial_id:
            _, key, value = arguments
            getattr(self._progress.trials[request.trial], WRITES[name])[key] = value  # journaled with its end
            write = partial(getattr(_get_storage(self._study), name), *arguments)
            attempt.writes.append(self._submit(DATABASE, write, in_place=False))
        else:
            lane = SAMPLER if name in ("suggest", "sampler") else DATABASE
            execute = partial(self._execute, attempt, [*attempt.writes], name, arguments, options)
            ticket = next(self._tickets)
            attempt.questions[ticket] = self._submit(lane, execute, in_place=request.is_alone)
            return self._redeem(request, ticket)
        return dump_text((None, None))

    def _redeem(self, request: Request, ticket: int) -> str:
        """Return the reply to a question, or the ticket with which the trial asks for it again."""
        questions = self._running[request.trial].questions
        if not questions[ticket].done():
            return dump_text((None, ticket))
        reply, record = questions.pop(ticket).result()
        if record is not None:
            self._progress.trials[request.trial] = record
        return reply

    def _execute(
        self, attempt: _Attempt, writes: list[Future[Any]], name: str, arguments: Sequence[Any], options: dict[str, Any]
    ) -> tuple[str, FrozenTrial | None]:
        """Return the reply to a question, with the trial's record if that has changed."""
        wait(writes)
        study = self._study
        trial = attempt.trial = attempt.trial or optuna.Trial(study, attempt.trial_id)
        match name:
            case "suggest":
                return dump_text((self._suggest(trial, *arguments), None)), _copy_stored(study, trial)
            case "should_prune":
                set_private(trial, "_cached_frozen_trial", _copy_stored(study, trial))
                result = trial.should_prune()
            case "sampler" | "pruner":
                result = getattr(study, name)
            case _:
                result = getattr(_get_storage(study), name)(*arguments, **options)
        return dump_text((result, None)), None

    def _suggest(self, trial: optuna.Trial, name: str, distribution: BaseDistribution) -> Any:
        """Return a number, or the index of a choice. Unpickled choices equal earlier ones only by their labels."""
        first = self._choices.setdefault(name, distribution)
        if _describe_kind(first) != (kind := _describe_kind(distribution)):
            alias = f"{name} {kind}"
            Warn.RECOVERED.issue(
                f"Optuna cannot change a parameter's choices or scale, so the study has {alias!r}", stacklevel=2
            )
            return self._suggest(trial, alias, distribution)
        if isinstance(first, CategoricalDistribution):
            return int(first.to_internal_repr(get_private(trial, "_suggest")(name, first)))
        return get_private(trial, "_suggest")(name, distribution)

    def _end(self, request: Request) -> Advice:
        number, trials = request.trial, self._progress.trials
        if number not in self._telling:
            is_invalid = request.status == "done" and (not request.values or any(map(isnan, request.values)))
            ended = trials[number] = deepcopy(trials[number])  # journaled even if `tell` fails or is interrupted
            ended.state = TrialState.FAIL if is_invalid else STATES[request.status]
            ended.values = list(request.values) if ended.state is TrialState.COMPLETE else None
            attempt = self._running.pop(number, _Attempt(_get_id(ended)))
            tell = partial(self._tell, attempt, ended)
            self._telling[number] = self._submit(SAMPLER, tell, in_place=request.is_alone)
        if not (request.is_alone or self._telling[number].done()):
            return Advice(is_pending=True)
        trials[number] = deepcopy(trials[number])
        trials[number].datetime_complete = datetime.now()
        self._unfinished.discard(number)
        trials[number] = self._telling.pop(number).result()
        if self._was_stopped():
            self._progress.left = 0
        return Advice(details=_describe_ended(trials[number]))

    def _tell(self, attempt: _Attempt, ended: FrozenTrial) -> FrozenTrial:
        for write in attempt.writes:
            if isinstance(error := write.exception(), StorageUnavailable):
                raise error
            if error:
                Warn.DELAYED.issue(f"the study could not store a value of trial {ended.number}: {error}")
        return self._study.tell(attempt.trial or ended.number, ended.values, ended.state, skip_if_finished=True)


def _load_advisor(study: bytes, trials: int, problem: str) -> StudyAdvisor:
    if problem:
        raise BadInput(f"the search cannot continue, because {problem}. Call ripieno.search with the study again.")
    return StudyAdvisor(load_pickle(study), trials)


def _describe_kind(distribution: BaseDistribution) -> Any:
    if isinstance(distribution, CategoricalDistribution):
        return to_json_value(distribution.choices)
    return f"{type(distribution).__name__}{' log' * getattr(distribution, 'log', False)}"


def _describe_ended(trial: FrozenTrial) -> TrialDetails:
    attributes = {str(key): encode_attribute(value) for key, value in trial.user_attrs.items()}
    return TrialDetails(attributes=attributes, optuna=describe_end(trial, [*trial.intermediate_values.items()]))


def _get_id(trial: optuna.Trial | FrozenTrial) -> int:
    return int(get_private(trial, "_trial_id"))


def _get_storage(study: optuna.Study) -> Any:
    return get_private(study, "_storage")


def _copy_stored(study: optuna.Study, trial: optuna.Trial) -> Any:
    return deepcopy(_get_storage(study).get_trial(_get_id(trial)))


def _store_trial(study: optuna.Study, trial: FrozenTrial, stored: FrozenTrial | None) -> None:
    """Give a study a journaled trial that it lacks. `stored` is its trial of the same number."""
    is_same = stored is not None and stored.datetime_start == trial.datetime_start
    if stored is not None and is_same and stored.state is trial.state:
        return
    if trial.state.is_finished() and trial.datetime_complete is None:  # the search repeats its "end"
        running = deepcopy(trial)
        running.state, running.values = TrialState.RUNNING, None
        _write_trial(study, running, stored)
        set_private(trial, "_trial_id", _get_id(running))
        trial.number = running.number
    else:
        _write_trial(study, trial, stored)


def _write_trial(study: optuna.Study, trial: FrozenTrial, stored: FrozenTrial | None) -> None:
    storage = _get_storage(study)
    is_same = stored is not None and stored.datetime_start == trial.datetime_start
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
