"""The guard between a site's session and its data: `execute` decides what runs, and `screen` what is sent."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from hashlib import sha256
from math import inf
from typing import Any

import msgspec

from ripieno.cluster.shared_memory import SharedMemoryFull
from ripieno.cluster.text_sanitizing import MAX_REASON_CHARS, sanitize_text
from ripieno.cluster.worker_connections import WorkerSession
from ripieno.orchestrator.engine.core.messages import OPTIONAL, RESIDUAL, Cause, Failure, Json, Ref, Result, Work
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.federate.sites.accepted_spec import SERVERS_OWN, AcceptedWork, flatten_settings, get_round
from ripieno.orchestrator.federate.sites.allowed_requests import (
    EVALUATION,
    SECURE_UPDATE,
    TRAININGS,
    UPDATE,
    require_federated_request,
    require_own_training,
)
from ripieno.orchestrator.federate.sites.site_errors import Refusal
from ripieno.orchestrator.federate.sites.site_records import SiteRecords
from ripieno.orchestrator.federate.strategy.secure_aggregation import ATTEMPTS
from ripieno.orchestrator.runtime.workers.federated_result_validation import select_declared, withhold_noiseless_metrics
from ripieno.orchestrator.runtime.workers.work_item_execution import RunOperation, classify_error, make_executor
from ripieno.trainers import Context, Split, Tensors
from ripieno.trainers.operations.federate.local_client_training import LocalUpdateParams
from ripieno.trainers.operations.operation_interface import Outputs
from ripieno.trainers.training.privacy_accounting import compute_sampling
from ripieno.trainers.weights.privacy_loss_metadata import PrivacyEvent

MAX_ANSWERS = {UPDATE: 3, EVALUATION: 3, SECURE_UPDATE: ATTEMPTS}
"""Answers for one round under an accepted spec. An honest server asks again after a crash or a failed secure sum."""

COUNTERS = frozenset({"round", "step", "turn", "progress", "scheduled.count"})
DERIVED = frozenset({OPTIONAL, "client", "hooks.batch_size"})
NOT_PRINTED = SERVERS_OWN | COUNTERS | DERIVED
CANCELED = Failure(Cause.CANCELLED, "canceled by the server")


@dataclass(slots=True)
class RunMemory:
    """The client state and answer counts of a site's latest run. They outlast a session, for a resume."""

    run: str
    client_states: dict[int, Tensors] = field(default_factory=dict)
    answers: Counter[tuple[str, str]] = field(default_factory=Counter)


class RequestGuard:
    """Runs the requests of one session that the site accepts, and prints and records each answer.

    Args:
        run: Runs an operation.
        accepted: The work of the owner's spec; None lets the server choose the settings.
    """

    def __init__(
        self,
        session: WorkerSession,
        context: Context,
        run: RunOperation,
        accepted: AcceptedWork | None,
        records: SiteRecords,
        memory: RunMemory,
        notify: Callable[[str], None],
    ) -> None:
        self._session = session
        self._run = run
        self._accepted = accepted
        self._records = records
        self._memory = memory
        self._notify = notify
        self._has_fit_client = context.task._defines_hook("fit_client")
        context = replace(context, interrupted=self._check_interrupted, site_states=memory.client_states)
        self._execute = make_executor(SharedValues(session.folder), context, self._run_operation)
        self._shown: dict[str, dict[str, Any]] = {}  # the printed settings, by operation
        self._masked_with: object = None  # the `Party` whose update is paid for and cached
        # Of the present request:
        self._error: BaseException | None = None
        self._charged: PrivacyEvent | None = None
        self._sent: dict[str, object] = {}

    def execute(self, work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        """Run a work item, or refuse it. Raises WorkFailed, SharedMemoryFull."""
        try:
            outputs, metrics = self._execute(self._admit(work))
            self._sent = {name: self._describe_value(ref) for name, ref in outputs.items() if name != RESIDUAL}
        except SharedMemoryFull as error:
            self._error = error
            raise
        except Exception as error:
            self._error = error.__cause__ if isinstance(error, WorkFailed) else error
            raise WorkFailed(classify_error(error)) from error
        self._memory.answers[_identify_round(work)] += 1
        return outputs, metrics

    def screen(self, work: Work, result: Result) -> Result:
        """Return the answer that the server gets, once it is recorded. Raises CannotJoin if it cannot be recorded."""
        subject = f"round {work.round}: {work.kind}"
        if result.failure is None:
            self._notify(f"{subject} done in {result.computed_s:.2f} s{_format_metrics(result.metrics)}")
            if self._accepted and self._accepted.is_private:
                result = result._replace(metrics=withhold_noiseless_metrics(result.metrics))
        else:
            result = result._replace(metrics={}, report=b"", failure=self._conceal(subject, result.failure))
        self._records.record_answer(
            {
                "run": self._memory.run,
                "round": work.round,
                "operation": work.kind,
                "settings": work.params,
                "tensors": self._sent,
                "metrics": result.metrics,
                "computed_s": result.computed_s,
                "error": result.failure and result.failure.message,
                "charged": self._charged and self._charged._asdict(),
            }
        )
        self._error = self._charged = None
        self._sent = {}
        return result

    def _admit(self, work: Work) -> Work:
        require_federated_request(work)
        self._print_settings(work)
        if self._accepted is None:
            require_own_training(work, has_fit_client=self._has_fit_client)
            return work
        work = self._accepted.rebuild(work)
        answers = self._memory.answers[_identify_round(work)]
        if answers >= MAX_ANSWERS.get(work.kind, inf):
            raise Refusal(
                f"the site has already answered round {get_round(work)} of this run {answers} times",
                "If the server has a reason to repeat it, restart the site",
            )
        return work

    def _run_operation(
        self, kind: str, inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context
    ) -> Outputs:
        party = context.parties.get(str(params.get("client"))) if kind == SECURE_UPDATE else None
        is_cached = party is not None and party is self._masked_with
        if kind in TRAININGS and not is_cached:
            self._masked_with = None
            self._charge(params, context)
        result = self._run(kind, inputs, params, context)
        if kind == SECURE_UPDATE:
            self._masked_with = party
        if kind == UPDATE:
            self._check_interrupted()  # several processes stop without this check
        return select_declared(kind, params, result)

    def _charge(self, params: Mapping[str, Json], context: Context) -> None:
        """Count all DP-SGD steps of a request in advance, so that neither a crash nor a cancellation hides any."""
        request = msgspec.convert(params, LocalUpdateParams)
        if request.privacy is None or not (samples := context.samples(Split.TRAIN)):
            return
        rate, per_epoch = compute_sampling(samples, request.batch_size, 1)
        event = PrivacyEvent(rate, request.count_steps(per_epoch), request.privacy.noise_multiplier)
        if not (event.part > 0 and event.times > 0 and 0 <= event.noise_multiplier < inf):
            raise Refusal("federate.local has a batch size, number of steps or noise multiplier that is out of range")
        self._records.budget.charge(event)
        self._charged = event
        self._notify(self._records.budget.describe())

    def _check_interrupted(self) -> bool:
        """Return whether to stop training. Raises WorkFailed if the spec forbids an update of fewer steps."""
        is_interrupted = self._session.interrupted()
        if is_interrupted and self._accepted and not self._accepted.sends_partial_updates:
            raise WorkFailed(CANCELED)
        return is_interrupted

    def _conceal(self, subject: str, failure: Failure) -> Failure:
        """Tell the owner about a failure, and return it without any text that came from the site's code or data."""
        if isinstance(self._error, Refusal):
            self._notify(f"{subject} refused: {self._error}")
            reason = sanitize_text(self._error.reason, MAX_REASON_CHARS)
            return Failure(Cause.BAD_REPLY, f"site {self._session.worker} refused: {reason}")
        if failure.cause is Cause.CANCELLED:
            self._notify(f"{subject} {CANCELED.message}")
            return CANCELED
        text = f"{subject}: {failure.message}\n{failure.traceback}"
        told = self._records.conceal_error(_name_type(self._error, failure), text)
        self._notify(f"{subject} failed: {failure.message} (the server is told: {told})")
        return Failure(failure.cause, told)

    def _print_settings(self, work: Work) -> None:
        """Print the settings of an operation on the data at first, and later those that change."""
        if work.kind not in MAX_ANSWERS:
            return
        settings = dict(flatten_settings(work.params))
        if changes := format_changes(self._shown.get(work.kind, {}), settings):
            self._notify(f"settings of {work.kind}: {changes}")
        self._shown[work.kind] = settings

    def _describe_value(self, ref: Ref) -> Mapping[str, object]:
        value = self._session.folder.read(ref)
        return {"size_bytes": len(value), "sha256": sha256(value).hexdigest()}


def format_changes(before: Mapping[str, Any], after: Mapping[str, Any]) -> str:
    """Return the flattened settings that differ, as `name=value`."""
    names = [name for name in {**after, **before} if name not in NOT_PRINTED and before.get(name) != after.get(name)]
    return ", ".join(f"{name}={after.get(name)!r}" for name in names)


def _identify_round(work: Work) -> tuple[str, str]:
    return work.kind, str(get_round(work))


def _name_type(error: BaseException | None, failure: Failure) -> str:
    if error is not None and not isinstance(error, WorkFailed):
        return type(error).__name__
    name = failure.message.partition(":")[0]  # from another process, where `classify_error` put the type first
    return name if failure.cause is Cause.USER_ERROR and name.isidentifier() else WorkFailed.__name__


def _format_metrics(metrics: Mapping[str, float]) -> str:
    forms = {"samples": ",.0f", "loss": ".4g"}
    return "".join(f", {name} {metrics[name]:{form}}" for name, form in forms.items() if name in metrics)
