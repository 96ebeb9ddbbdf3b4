"""A segment of a federated trial: rounds of the `federate` strategy, with all of its work done in this process."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import msgspec
import torch
from msgspec import UNSET, Struct, UnsetType

from ripieno.orchestrator.core.event_and_action_types import (
    Cause,
    Json,
    Ref,
    Result,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.spec import Federate, Spec
from ripieno.orchestrator.spec.federated_search import SEED, configure_federation
from ripieno.orchestrator.verbs.federate.results.proxy_summary import KEPT, KEPT_ROUNDS, is_proxy_problem
from ripieno.orchestrator.verbs.federate.spec_validation import validate_federate
from ripieno.orchestrator.verbs.federate.strategy.client_evaluation import PERSONAL, PREFIX, ClientEvaluation
from ripieno.orchestrator.verbs.federate.strategy.fedbuff import BufferedFederation
from ripieno.orchestrator.verbs.federate.strategy.synchronous_rounds import Federation, list_clients
from ripieno.orchestrator.verbs.federate.verb_definition import FEDERATE
from ripieno.orchestrator.verbs.search.strategy.trial_records import DIVERGED_IN, FINAL, TESTED, TRAFFIC
from ripieno.orchestrator.workers.work_item_execution import classify_error
from ripieno.trainers import Context, Split, Tensors, run_kind
from ripieno.trainers.errors import ClientResultInvalid, ClientTooSmall, NonFinite
from ripieno.trainers.operations.all_reduce_replica import Replica, join_names
from ripieno.trainers.operations.evaluate import collect_metrics, validate_weights
from ripieno.trainers.operations.federate.client_state import OWN, STATE
from ripieno.trainers.operations.operation_interface import Outputs
from ripieno.trainers.operations.search.trial_training import TrialParams, compute_segment_metrics, count_steps
from ripieno.trainers.tensors.deterministic_sums import squared_norm
from ripieno.trainers.training.flops_and_latency import measure_costs
from ripieno.trainers.training.training_step import BatchResult
from ripieno.trainers.training.worker_context import allocate_private
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, select_mutable

PROGRESS = "progress"
"""The tensor of the output "optimizer" that holds `_Progress`. The others are the strategy's values."""


class FederatedTrialParams(TrialParams, frozen=True, kw_only=True):
    """A trial whose epochs are rounds. If it is `tested`, its last segment also reports the test split's metrics.

    With `tests_segments`, every segment reports the search's metric on the test split, as TESTED.
    """

    federate: dict[str, Any]
    config: dict[str, Any]
    tested: bool
    tests_segments: bool = False


class _Progress(Struct, rename={"proxy_problems": "proxy_lacks"}):
    strategy: Any = None  # the strategy's state
    pending: list[tuple[int, str, dict[str, str], dict[str, Any]]] = []  # id, kind, inputs and params of waiting work
    traffic: int = 0
    proxy_problems: dict[str, float] = {}
    kept_rounds: float | UnsetType = UNSET  # not encoded unless FedLAW reports it


def run_federated_trial(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Do what the operation "trial" does, for a federation. With personal models, the clients validate.

    Further metrics: TRAFFIC, TESTED, DIVERGED_IN and, after the last round, FINAL<name>.

    Exact: The weights of a `federate` run with the same seed and data, however the rounds are split into segments.
    """
    request = msgspec.convert(params, FederatedTrialParams)
    seed = request.config.get(SEED, context.seed) + request.first
    context = replace(context.with_seed(seed), room=allocate_private, interrupted=lambda: False)
    simulation = _Simulation(_build_strategy(request, context), inputs, context)
    versions = simulation.strategy.state.versions
    try:
        simulation.run_until(max(1, count_steps(request.end, 1)))
    except RunFailed:
        if simulation.strategy.settings.own_training or not (simulation.has_trained or versions.empty_versions):
            raise
        return {}, {"diverged": 1.0, DIVERGED_IN: versions.number + 1.0, "samples": 2.0 * request.batch_size}
    model, weights = context.model(request.model), simulation.values[versions.weights]
    is_personal, final = bool(simulation.strategy.settings.personal), {}

    settings = simulation.strategy.settings
    on_clients = is_personal or (settings.own_training and not context.samples(Split.VALIDATION))

    def validate(count: int) -> Mapping[str, float]:
        if on_clients:
            final.update(simulation.evaluate_clients(required=True))
            prefix = PERSONAL if is_personal else PREFIX
            if not is_personal and request.metric and prefix + request.metric not in final:
                reported = ", ".join(name.removeprefix(prefix) for name in final if f"{name}_min" in final)
                raise ClientResultInvalid(f"no {request.metric!r}. Set search.metric to one of: {reported}")
            return {name.replace(prefix, "validation_", 1): value for name, value in final.items()}
        final.update(validate_weights(model, weights, range(count), context.for_work(0), request.metric))
        return final

    seen = BatchResult(0.0, 0.0, simulation.steps * request.batch_size)
    available = context.samples(Split.VALIDATION) or on_clients
    metrics = compute_segment_metrics(request, seen, squared_norm(weights[PARAMETERS]), validate, available)
    if metrics["diverged"]:
        return {}, {**metrics, DIVERGED_IN: float(versions.number)}
    metrics |= {TRAFFIC: float(simulation.progress.traffic), **measure_costs(request.costs, model.module, context)}
    is_tested = request.tests_segments or (request.last and request.tested)
    if is_tested and not is_personal and (count := context.samples(Split.TEST)):
        tested = collect_metrics(model, Split.TEST, range(count), context.for_work(0)).compute_metrics(context.task)
        final |= {f"test_{name}": value for name, value in tested.items()}
        if request.tests_segments and request.metric in tested:
            metrics[TESTED] = tested[request.metric]
    if request.last and request.tested:
        if not on_clients and settings.client_evaluation:
            final |= simulation.evaluate_clients()
        final |= _report_rounds(simulation)
        metrics |= {FINAL + name: value for name, value in final.items()}
    if "beaten" in metrics:
        return {}, metrics
    return {"weights": weights, **({} if request.last else {"optimizer": simulation.export()})}, metrics


def _report_rounds(simulation: _Simulation) -> dict[str, float]:
    """Return the lost clients and updates of all rounds, and the use of the proxy set. Warn of a failed client."""
    own_training = simulation.strategy.settings.own_training
    excluded = simulation.strategy.excluded
    unusable = simulation.strategy.state.unusable
    report = {"unusable_clients": float(unusable if isinstance(unusable, int) else len(unusable))}
    lost = "failed_updates" if own_training else "diverged_updates"
    report[lost] = sum(excluded.times.values()) + excluded.others - report["unusable_clients"]
    for label, reason in excluded.rows()[:1] if own_training else ():
        logging.getLogger("ripieno").warning("warning: %s: %s", label, reason)
    report |= simulation.progress.proxy_problems
    if simulation.progress.kept_rounds is not UNSET:
        report[KEPT_ROUNDS] = simulation.progress.kept_rounds
    return report


def _build_strategy(request: FederatedTrialParams, context: Context) -> Federation | BufferedFederation:
    """Return the trial's strategy. Raises ValueError for a configuration that the preflight checks did not try."""
    federate = Federate.model_validate(configure_federation(Federate.model_validate(request.federate), request.config))
    spec = Spec(federate=federate, seed=context.seed, behavior=context.task._compute.behavior)
    for violation in validate_federate(spec):
        raise ValueError(violation.message)
    strategy = FEDERATE.strategy(spec)
    assert isinstance(strategy, Federation | BufferedFederation)
    strategy.settings = replace(strategy.settings, model=request.model, started=False)
    return strategy


class _Simulation:
    """Runs a strategy's work in the order of its requests, continuing from the inputs of a trial.

    Attributes:
        steps: The clients' steps in this segment.
        has_trained: Some client was fit to train in this segment.
    """

    def __init__(
        self, strategy: Federation | BufferedFederation, inputs: Mapping[str, Tensors], context: Context
    ) -> None:
        self.strategy, self._context, self._start = strategy, context, inputs.get("weights")
        self.progress, self.values, self.steps, self.has_trained = _Progress(), dict[str, Tensors](), 0, False
        if stored := dict(inputs.get("optimizer", {})):
            self.progress = msgspec.msgpack.decode(stored.pop(PROGRESS).numpy().tobytes(), type=_Progress)
            strategy.state = msgspec.convert(self.progress.strategy, type(strategy.state))
            self.values = {**Replica.from_tensors(stored).parts, strategy.state.versions.weights: inputs["weights"]}

    def run_until(self, rounds: int) -> None:
        """Train until the global model has this version. Raises RunFailed, and the errors of the task."""
        strategy, pending, versions = self.strategy, self.progress.pending, self.strategy.state.versions
        while versions.number < rounds:
            for work in strategy.ask(WorkerAvailability({}, ())):
                item = (work.id, work.kind, dict[str, str](work.inputs), dict(work.params))
                pending.insert(0 if work.kind == "combine" else len(pending), item)
            count = 1 if isinstance(strategy, BufferedFederation) else len(pending)
            strategy.tell([self._execute(*pending.pop(0)) for _ in range(count)])
            versions.evaluation = versions.on_clients = None  # the trial evaluates at the end of each segment instead
            live = {*strategy.list_live_refs(), *(ref for _, _, refs, _ in pending for ref in refs.values())}
            self.values = {ref: value for ref, value in self.values.items() if ref in live}

    def evaluate_clients(self, *, required: bool = False) -> dict[str, float]:
        """Return the combined metrics of the clients on their held-out data. If `required`, one must answer."""
        state, settings = self.strategy.state, self.strategy.settings
        evaluation = ClientEvaluation(state.versions.number, state.versions.weights)
        for request in [*evaluation.take_requests(settings, frozenset(), getattr(state, "personal", {}))]:
            evaluation.record(
                self._execute(0, request.kind, request.inputs, {**request.params, "model": settings.model})
            )
        if required and not evaluation.answers:
            raise ValueError(f"no client can validate its model: {next(iter(evaluation.failures.values()))}")
        return evaluation.combine(evaluation.list_names([]))

    def export(self) -> Tensors:
        """Return all that the next segment needs besides the global weights."""
        versions, self.progress.strategy = self.strategy.state.versions, self.strategy.state
        others = {ref: self.values[ref] for ref in sorted(self.values.keys() - {versions.weights, versions.partition})}
        encoded = torch.frombuffer(bytearray(msgspec.msgpack.encode(self.progress)), dtype=torch.uint8)
        return {**join_names(others), PROGRESS: encoded}

    def _execute(self, work_id: int, kind: str, refs: Mapping[str, Any], params: Mapping[str, Any]) -> WorkResult:
        work, inputs = Work(work_id, 0, kind, refs, params), {n: self.values.get(r, {}) for n, r in refs.items()}
        try:
            outputs, metrics = run_kind(kind, inputs, params, self._context.begin_work(work_id))
        except Exception as error:
            if not (isinstance(error, NonFinite | ClientTooSmall) or "own_training" in params):
                raise
            failure = classify_error(error)
            self.has_trained |= failure.cause is Cause.NON_FINITE
            return WorkResult(work, Result(work_id, 0, "", {}, {}, 0.0, 0.0, failure), 0.0)
        if kind == "init" and self._start is not None:
            outputs = {"weights": self._start}
        if kind in ("local_update", "local_updates"):
            self.progress.traffic += len(list_clients(work)) * _count_traffic(
                inputs, outputs, metrics, params.get("control")
            )
            self.steps += int(sum(value for name, value in metrics.items() if name.partition(".")[0] == "steps"))
            self.has_trained = True
        self.progress.proxy_problems |= {name: 1.0 for name in metrics if is_proxy_problem(name)}
        if KEPT in metrics:
            self.progress.kept_rounds = (self.progress.kept_rounds or 0.0) + metrics[KEPT]
        named = {name: Ref(f"{work_id}.{name}") for name in outputs}
        self.values |= {named[name]: value for name, value in outputs.items()}
        return WorkResult(work, Result(work_id, 0, "", named, metrics, 0.0, 0.0), 0.0)


def _count_traffic(
    inputs: Mapping[str, Tensors], outputs: Mapping[str, Tensors], metrics: Mapping[str, float], kind: str | None
) -> int:
    """Return the bytes that a real client would download and upload: the shared tensors, and the rule's state."""
    personal = sum(tensor.nbytes for name, tensor in outputs.get(OWN, {}).items() if not name.startswith(STATE))
    model = sum(tensor.nbytes for tensor in select_mutable(inputs["weights"]).values()) - personal
    control = sum(
        tensor.nbytes for value in (inputs.get("server", {}), outputs.get("client", {})) for tensor in value.values()
    )
    return model + int(metrics.get("sent_bytes", model)) + (0 if kind == "feddyn" else control)  # it needs to send none
