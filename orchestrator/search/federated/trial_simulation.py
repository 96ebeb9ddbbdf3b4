"""The rounds of a `federate` strategy, with all of its work done in this process."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec import UNSET, Struct, UnsetType

from ripieno.orchestrator.engine.core.messages import Cause, Ref, Result, Work, WorkerAvailability, WorkResult
from ripieno.orchestrator.federate.results.proxy_summary import COEFFICIENTS, KEPT, TRAINED, is_proxy_problem
from ripieno.orchestrator.federate.strategy.client_evaluation import ClientEvaluation
from ripieno.orchestrator.federate.strategy.fedbuff import BufferedFederation
from ripieno.orchestrator.federate.strategy.global_model_versions import Phase
from ripieno.orchestrator.federate.strategy.settings_and_metrics import LAMBDA
from ripieno.orchestrator.federate.strategy.synchronous_rounds import Federation, list_clients
from ripieno.orchestrator.runtime.workers.work_item_execution import classify_error
from ripieno.orchestrator.search.federated.spec_validation import MAX_STATE_BYTES
from ripieno.orchestrator.search.strategy.trial_records import MIXTURE
from ripieno.trainers import Context, Tensors, run_kind
from ripieno.trainers.errors import ClientTooSmall, NonFinite
from ripieno.trainers.operations.all_reduce_replica import Replica, join_names
from ripieno.trainers.operations.federate.client_state import OWN, STATE
from ripieno.trainers.tensors.kept_values import KeyedValue
from ripieno.trainers.tensors.safetensors_encoding import wrap_bytes
from ripieno.trainers.weights.flat_parameter_layout import select_mutable

MAX_REPORTED_SHARES = 100  # the largest λ of a round; the search keeps them in its state

PROGRESS = "progress"
"""The tensor of the output "optimizer" that holds `_Progress`. The others are the strategy's values."""


class _Progress(Struct, rename={"proxy_problems": "proxy_lacks"}):
    strategy: Any = None  # the strategy's state
    pending: list[tuple[int, str, dict[str, str], dict[str, Any]]] = []  # id, kind, inputs and params of waiting work
    traffic: int = 0
    proxy_problems: dict[str, float] = {}
    kept_rounds: float | UnsetType = UNSET  # not encoded unless FedLAW reports it
    trained_rounds: float | UnsetType = UNSET


class Simulation:
    """Runs a strategy's work in the order of its requests, continuing from the inputs of a trial.

    Attributes:
        steps: The clients' steps in this segment.
        has_trained: Some client was fit to train in this segment.
        metrics: Further metrics of this segment, such as FedLAW's γ and λ in its last round.
    """

    def __init__(
        self, strategy: Federation | BufferedFederation, inputs: Mapping[str, Tensors], context: Context
    ) -> None:
        self.strategy = strategy
        self._context = context
        self._start = inputs.get("weights")
        self.progress = _Progress()
        self.values = dict[str, Tensors]()
        self.steps = 0
        self.has_trained = False
        self.metrics: dict[str, float] = {}
        if stored := dict(inputs.get("optimizer", {})):
            self.progress = msgspec.msgpack.decode(stored.pop(PROGRESS).numpy().tobytes(), type=_Progress)
            strategy.state = msgspec.convert(self.progress.strategy, type(strategy.state))
            self.values = {**Replica.from_tensors(stored).parts, strategy.state.versions.weights: inputs["weights"]}

    def run_until(self, rounds: int) -> None:
        """Train until the global model has this version. Raises RunFailed, and the errors of the task."""
        strategy = self.strategy
        pending = self.progress.pending
        versions = strategy.state.versions
        while versions.number < rounds or versions.phase is Phase.AVERAGE:
            for work in strategy.ask(WorkerAvailability({}, ())):
                item = (work.id, work.kind, dict[str, str](work.inputs), dict(work.params))
                pending.insert(0 if work.kind == "combine" else len(pending), item)
            count = 1 if isinstance(strategy, BufferedFederation) else len(pending)
            strategy.tell([self._execute(*pending.pop(0)) for _ in range(count)])
            versions.evaluation = versions.on_clients = None  # the trial evaluates at the end of each segment instead
            live = {*strategy.list_live_refs(), *(ref for _, _, refs, _ in pending for ref in refs.values())}
            self.values = {ref: value for ref, value in self.values.items() if ref in live}
            if strategy.settings.own_training:
                self._require_room()

    def count_trained(self) -> int:
        """Return the number of clients that have contributed an update, if the settings say `own_training`."""
        return len(self.strategy.state.versions.trained or ())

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
        return {**join_names(others), PROGRESS: wrap_bytes(msgspec.msgpack.encode(self.progress))}

    def _require_room(self) -> None:
        """Fail before the state of clients that train themselves, whose size no check can foresee, fills the memory."""
        if sum(tensor.nbytes for value in self.values.values() for tensor in value.values()) > MAX_STATE_BYTES:
            raise MemoryError(
                f"a trial holds over {MAX_STATE_BYTES >> 30} GiB of client state. Use fewer clients, or run each "
                "configuration without `search`, which keeps that state on disk"
            )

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
        if kind == "combine":
            self._record_proxy_use(metrics)
        named = {name: Ref(f"{work_id}.{name}") for name in outputs}
        # With a key, the clients of a round share one upload of the weights.
        self.values |= {named[name]: KeyedValue(value) for name, value in outputs.items()}
        return WorkResult(work, Result(work_id, 0, "", named, metrics, 0.0, 0.0), 0.0)

    def _record_proxy_use(self, metrics: Mapping[str, float]) -> None:
        progress = self.progress
        progress.proxy_problems |= {name: 1.0 for name in metrics if is_proxy_problem(name)}
        if KEPT in metrics:
            progress.kept_rounds = (progress.kept_rounds or 0.0) + metrics[KEPT]
        if TRAINED in metrics:
            progress.trained_rounds = (progress.trained_rounds or 0.0) + metrics[TRAINED]
        shares = sorted((name for name in metrics if name.startswith(LAMBDA)), key=metrics.__getitem__)
        if shares and (learned := [name for name in COEFFICIENTS if name in metrics]):
            self.metrics = {MIXTURE + name: metrics[name] for name in (*learned, *shares[-MAX_REPORTED_SHARES:])}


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
