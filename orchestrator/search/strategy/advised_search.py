"""The `search` strategy whose decisions come from an advisor; see `methods.advisor_interface`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from math import inf
from typing import Any

import msgspec

from ripieno.orchestrator.engine.core.journaled_choices import ADVICE, active_choices, recall
from ripieno.orchestrator.engine.core.messages import Actions, Failure, Json, Ref, Result, Work, WorkerAvailability
from ripieno.orchestrator.engine.core.objective_function_trial_requests import (
    MAX_PIECE_CHARS,
    NO_TRIAL,
    RUN_TRIAL,
    STOP_TRIAL,
    TrialDetails,
    has_checkpoint,
)
from ripieno.orchestrator.errors import OrderRefused, RunFailed
from ripieno.orchestrator.search.methods.advisor_interface import Advice, Advisor, Request
from ripieno.orchestrator.search.methods.searcher_interface import Checkpoint, Segment
from ripieno.orchestrator.search.strategy.objective_function_search import ObjectiveTrials
from ripieno.orchestrator.search.strategy.objective_search_state import (
    ActiveTrial,
    ObjectiveSearchSettings,
    SavedCheckpoint,
)
from ripieno.orchestrator.search.strategy.trial_records import Status, Trial

_keeps_missed_calls: ContextVar[bool] = ContextVar("keeps_missed_calls", default=False)


@contextmanager
def keep_missed_calls() -> Iterator[None]:
    """Have a replay in this block keep the calls that `restore_advisor` needs."""
    token = _keeps_missed_calls.set(True)
    try:
        yield
    finally:
        _keeps_missed_calls.reset(token)


class Conversation(msgspec.Struct):
    """The messages between the advisor and one attempt at a trial. Each is a line, and a long one takes several items.

    Attributes:
        is_stopped: The advisor wants the process ended.
    """

    received: str = ""
    unsent: str = ""
    is_stopped: bool = False


class PendingEnd(msgspec.Struct):
    """A trial whose process has ended. It is judged once the advisor has answered."""

    trial: int
    active: ActiveTrial
    status: Status
    failure: Failure | None
    value: float | None


class AdvisorState(msgspec.Struct):
    demand: int = 1
    has_no_trial: bool = False  # it has said so, and has heard nothing since
    conversations: dict[int, Conversation] = {}
    checkpoints: dict[str, SavedCheckpoint] = {}  # those that it holds, by reference
    paused: set[int] = set()
    saved: str = ""  # from `Advisor.save`
    awaits_trial: bool = False  # its last answer to "ask" was pending
    ending: list[PendingEnd] = []  # oldest first


class _AdvisedSearcher:
    """The advisor in the place of a `Searcher`. Results reach it through the strategy."""

    epochs = inf

    def __init__(self, ask: Callable[[], int]) -> None:
        self._ask = ask
        self.state: Any = AdvisorState()

    def next(self) -> Segment | None:
        number = NO_TRIAL if self.state.has_no_trial or self.finished else self._ask()
        self.state.has_no_trial = number == NO_TRIAL
        return None if number == NO_TRIAL else Segment(number, {}, inf)

    def told(self, trial: int, score: float, *others: float) -> None:
        return

    def failed(self, trial: int) -> None:
        return

    @property
    def finished(self) -> bool:
        return not self.state.demand

    def needed(self) -> Iterable[Checkpoint]:
        return ()


class AdvisedTrials(ObjectiveTrials):
    """Runs the trials that an advisor chooses, and carries messages between them and it.

    Args:
        is_optuna: The advisor is an Optuna study.

    Attributes:
        advisor: None in a replay.
    """

    def __init__(self, settings: ObjectiveSearchSettings, *, is_optuna: bool) -> None:
        super().__init__(settings, _AdvisedSearcher(self._ask_for_trial))
        self._is_optuna = is_optuna
        self.advisor: Advisor | None = None
        self._missed: list[tuple[Request, Advice]] = []
        self._late_metrics: dict[str, float] | None = None  # if this event batch has settled a pending end

    def restore_advisor(self, advisor: Advisor, folder: str) -> None:
        """Bring an advisor to the end of the replayed journal."""
        advisor.restore(folder, self._advised.saved, self._missed)
        self._advised.saved = ""
        self._missed = []

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state = self._state
        if self._advised.ending:
            self._check_limits()
        if self._advised.awaits_trial:
            self._advised.has_no_trial = False
        items = [*super().ask(idle)]
        if idle.free and not (state.active or state.stopping or self.finished):  # ask again after a pause
            self._advised.has_no_trial = False
            state.stopping += 1
            items.append(self._make_work(STOP_TRIAL, NO_TRIAL, next(iter(idle.free))))
        return items

    @property
    def finished(self) -> bool:
        return not self._advised.ending and super().finished

    @property
    def wanted_workers(self) -> int:
        active = len(self._state.active)
        return max(1, active if self._state.ended_by else max(active, self._advised.demand))

    def add_actions(self, actions: Actions) -> None:
        if self._late_metrics is not None:
            actions.rows.append(self._build_row(self._late_metrics))
        self._late_metrics = None
        super().add_actions(actions)

    def is_paused(self, number: int) -> bool:
        return number in self._advised.paused

    def list_checkpoints(self) -> set[Ref]:
        ending = (end.active.checkpoint.ref for end in self._advised.ending if end.active.checkpoint)
        return {*super().list_checkpoints(), *ending, *map(Ref, self._advised.checkpoints)}

    @property
    def state(self) -> Any:
        saved = self.advisor.save() if self.advisor else self._advised.saved
        return self._state, msgspec.structs.replace(self._advised, saved=saved)

    @state.setter
    def state(self, state: Any) -> None:
        self._state, self.searcher.state = state
        self._restore_steering()

    @property
    def _advised(self) -> AdvisorState:
        state: AdvisorState = self.searcher.state
        return state

    def _consult(self, request: Request) -> Advice:
        """Return the journaled answer, or else the advisor's. Raises RunFailed."""
        advised = self._advised
        others = (number for number in advised.conversations if number != request.trial)
        is_alone = not any(number in self._state.active and number not in self._state.queued for number in others)
        request = request._replace(is_over=bool(self._state.ended_by), is_alone=is_alone)
        started = len(self._state.trials)
        if request.left is None and self.steering.trials is not None:
            request = request._replace(left=self.steering.trials - started)
        advice = msgspec.convert(recall(ADVICE, lambda: msgspec.to_builtins(self._call_advisor(request))), Advice)
        if advice.failure:
            raise RunFailed(advice.failure)
        if self.advisor is None and _keeps_missed_calls.get():
            self._missed.append((request, advice))
        advised.demand = max(advice.demand, self._count_claimed() - started)
        advised.has_no_trial = False
        if advice.reply:
            advised.conversations[request.trial].unsent += f"{advice.reply}\n"
        if advice.details:
            self._state.trials[request.trial].add_details(advice.details)
        for ref in advice.released:
            advised.checkpoints.pop(ref, None)
        return advice

    def _call_advisor(self, request: Request) -> Advice:
        assert self.advisor is not None, "the journal lacks an answer of the advisor"
        try:
            return self.advisor.answer(request)
        except Exception as error:  # such as a full disk; a replay must fail at the same point
            self.advisor.failure = f"handling trial {request.trial}", error
            return Advice(failure=f"handling trial {request.trial} raised {type(error).__name__}: {error}")

    def _ask_for_trial(self) -> int:
        number = len(self._state.trials)
        advice = self._consult(Request("ask", number, config=self.steering.added.get(number, {})))
        self._advised.awaits_trial = advice.is_pending
        return advice.trial

    def _queue_segment(self, segment: Segment) -> None:
        state = self._state
        if segment.trial in state.trials:
            self._advised.paused.discard(segment.trial)
            self._reopen(state.trials[segment.trial])
        else:
            state.trials[segment.trial] = Trial({}, state.now_s)
        self._queue_trial(segment.trial, ActiveTrial(None))

    def _make_work(self, kind: str, number: int, worker: str, start: bool = False) -> Work:
        if kind != RUN_TRIAL:
            return super()._make_work(kind, number, worker)
        advised = self._advised
        if start:
            active = self._state.active[number]
            advised.conversations[number] = Conversation()
            latest = active.checkpoint.ref if active.checkpoint else ""
            chosen = self._consult(Request("start", number, checkpoint=latest)).checkpoint
            active.checkpoint = active.checkpoint if chosen == latest else advised.checkpoints.get(chosen)
        work = super()._make_work(kind, number, worker, start)
        conversation = advised.conversations[number]
        piece = conversation.unsent[:MAX_PIECE_CHARS]
        conversation.unsent = conversation.unsent[MAX_PIECE_CHARS:]
        return work._replace(params={**work.params, "replies": piece})

    def _record_details(self, number: int, details: TrialDetails) -> None:
        super()._record_details(number, details)
        self._advised.conversations[number].received += details.messages

    def _record_metrics(self, number: int, result: Result) -> float | None:
        value = super()._record_metrics(number, result)
        active = self._state.active[number]
        conversation = self._advised.conversations[number]
        *messages, conversation.received = conversation.received.split("\n")
        advice = self._consult(Request("tell", number, messages, active.checkpoint.ref if active.checkpoint else ""))
        if advice.checkpoint and active.checkpoint:
            self._advised.checkpoints[advice.checkpoint] = active.checkpoint
        awaits_result = has_checkpoint(result) and not self._is_optuna  # a Tune trial's result follows its checkpoint
        active.is_ending = advice.is_ending or awaits_result or bool(conversation.received)
        conversation.is_stopped = advice.status == "stopped"
        return value

    def _should_continue(self, number: int, value: float | None, *, has_saved: bool) -> bool:
        if self._advised.conversations[number].is_stopped:
            return False
        return super()._should_continue(number, value, has_saved=has_saved)

    def _release(self, number: int) -> None:
        if number != NO_TRIAL:
            super()._release(number)

    def _end_trial(
        self, number: int, active: ActiveTrial, status: Status, failure: Failure | None, value: float | None = None
    ) -> None:
        self._advised.conversations.pop(number, None)
        if not self._settle_end(end := PendingEnd(number, active, status, failure, value)):
            self._advised.ending.append(end)

    def _check_limits(self) -> None:
        ending = self._advised.ending
        while ending and self._settle_end(ending[0]):
            self._late_metrics = (self._late_metrics or {}) | self._get_trial_metric(ending.pop(0).trial)
        super()._check_limits()

    def _complete_config(self, given: dict[str, Json], position: int) -> dict[str, Json]:
        return super()._complete_config(given, position) if self._is_optuna else given

    def _replan(self, sampled: int, added: Mapping[int, dict[str, Json]]) -> int:
        if active_choices.get() is None:  # a snapshot is loaded, or a sender tries an order without the advisor
            return sampled
        config = next((added[number] for number in added if number not in self.steering.added), {})
        left = sampled + len(added) - len(self._state.trials)
        if refusal := self._consult(Request("steer", NO_TRIAL, left=left, config=config)).refusal:
            raise OrderRefused(refusal)
        return sampled

    def _can_stop_trial(self, number: int) -> bool:
        if not super()._can_stop_trial(number) or any(end.trial == number for end in self._advised.ending):
            return False
        has_scheduler = not self._is_optuna and active_choices.get() is not None
        if has_scheduler and (refusal := self._consult(Request("steer", number)).refusal):
            raise OrderRefused(refusal)
        return True

    def _settle_end(self, end: PendingEnd) -> bool:
        """Tell the advisor of a trial's end, and then judge the trial. Return False if the answer is pending."""
        number, active, status, failure, value = msgspec.structs.astuple(end)
        known = self.trials[number].measured
        has_others = known.keys() >= self.settings.objectives.keys()
        values = (
            [value, *(known[name] for name in self.settings.objectives)] if value is not None and has_others else []
        )
        cause = failure.message if failure else ""
        ending = Status.FAILED if failure else status
        advice = self._consult(Request("end", number, status=ending.value, cause=cause, values=values))
        if advice.is_pending:
            return False
        if advice.status == "paused":
            self._advised.paused.add(number)
        if advice.status:
            status, failure = Status.STOPPED, None
            value = value if values else None
        super()._end_trial(number, active, status, failure, value)
        return True
