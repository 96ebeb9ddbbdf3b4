"""Asynchronous federated learning (FedBuff): every M client updates produce a new model version."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from random import Random

from msgspec import Struct, field

from ripieno.orchestrator.engine.core.messages import (
    NONE,
    Cause,
    Counts,
    Failure,
    Late,
    Place,
    Ref,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.federate.strategy.excluded_clients import ExcludedClients
from ripieno.orchestrator.federate.strategy.global_model_versions import FederatedStrategy, GlobalModel, Phase
from ripieno.orchestrator.federate.strategy.settings_and_metrics import (
    RECOVERABLE_CAUSES,
    ClientUpdate,
    FederationSettings,
    build_combine_inputs,
    build_combine_params,
    counts_against_run,
    require_usable_client,
)
from ripieno.orchestrator.runtime.strategy.worker_metric_aggregation import Traffic
from ripieno.orchestrator.runtime.strategy.worker_operation_request import WorkRequest

UPDATE_ROUND = 1  # the round of all local updates; version n is aggregated in round UPDATE_ROUND + n
CROWDED = 16  # sample clients by rejection while at least one in this many is free
FAILURES = 12  # consecutive client failures that end the run


class State(
    Struct,
    rename={
        "num_sampled": "asks",
        "failed_sites": "resting",
        "in_flight": "out",
        "aggregating": "combining",
        "excluded": "left_out",
        "unusable": "unfit",
    },
):
    """The state of `BufferedFederation`."""

    versions: GlobalModel = field(default_factory=GlobalModel)
    next_id: int = 0
    num_sampled: int = 0  # clients drawn so far
    failures: int = 0  # client failures since the last update
    failed_sites: dict[str, None] = {}  # sites that failed since the last version
    in_flight: dict[int, tuple[str, int]] = {}  # work id -> client and its base version
    busy: dict[str, None] = {}  # clients that are training, buffered or permanently unusable
    buffer: list[ClientUpdate] = []  # in order of arrival
    aggregating: list[ClientUpdate] = []  # updates being aggregated, in order of work id
    too_stale: int = 0  # stale updates dropped since the last version
    excluded: ExcludedClients = field(default_factory=ExcludedClients)
    unusable: int = 0  # number of permanently unusable simulated clients
    residuals: dict[str, Ref] = {}  # client -> compression residual of its last accepted update
    personal: dict[str, Ref] = {}  # client -> state of `Task.fit_client` after its last accepted update
    traffic: Traffic = field(default_factory=Traffic)
    server: Ref = NONE  # state of the server's hooks


class BufferedFederation(FederatedStrategy):
    """The FedBuff strategy: `asked` clients train at a time, and `needed` updates make a version.

    A client that finishes is replaced at once by a seeded draw from those neither training nor buffered. The new client
    starts from the newest weights, and its update is down-weighted by staleness. All local updates belong to one round,
    so use the `first` quorum.

    Invariant: the buffer has at most one update per client. Updates older than `max_staleness` versions are dropped.
    Exact: a function of the arrival order, which is journaled. The rule sums in order of work id.
    """

    state: State

    def __init__(self, settings: FederationSettings, max_staleness: int = 20) -> None:
        self.settings = settings
        self.max_staleness = max_staleness
        self.state = State()

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state = self.state
        requests = state.versions.take_requests(self.settings, idle.ready, state.personal)
        items = [self._make_work(request, 0) for request in requests]
        if state.versions.phase is Phase.OPEN:
            if not state.aggregating and self._is_buffer_ready(idle):
                items.append(self._make_work(self._combine(), UPDATE_ROUND + state.versions.number + 1))
            items.extend(
                self._make_work(self._request_update(client), UPDATE_ROUND) for client in self._sample_clients(idle)
            )
        return items

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        rows: list[Row] = []
        for completed in results:
            if completed.work.kind == "local_update":
                self._handle_update(completed)
            elif completed.work.kind == "combine":
                rows.append(self._handle_aggregate(completed))
            else:
                rows.extend(self.state.versions.record_result(completed))
        return rows

    def list_live_refs(self) -> Iterable[Ref]:
        state = self.state
        refs = {*state.versions.refs(self.settings), state.server}
        refs.update(state.residuals.values(), state.personal.values())
        refs.update(ref for sent in (*state.buffer, *state.aggregating) for ref in sent.refs())
        return refs - {NONE}

    # -- requests -----------------------------------------------------------------------------------------------------

    def _make_work(self, request: WorkRequest, round_: int) -> Work:
        state = self.state
        kept = request._replace(late=Late.KEEP)
        work = kept.to_work(
            state.next_id, round_, self.settings.model, irreplaceable=self.settings.is_irreplaceable(request.kind)
        )
        state.next_id += 1
        return work

    def _is_buffer_ready(self, idle: WorkerAvailability) -> bool:
        """Return True if the buffer is full or no further client can contribute to it."""
        state = self.state
        if len(state.buffer) >= self.settings.rounds.needed:
            return True
        return bool(state.buffer) and not state.in_flight and not self._sample_free(idle, 1)

    def _sample_clients(self, idle: WorkerAvailability) -> Sequence[str]:
        """Sample the clients to start now, and mark them busy."""
        state, settings = self.state, self.settings
        count = settings.rounds.sampled - len(state.in_flight)
        if count <= 0 or (not settings.simulated and not state.num_sampled and len(idle.free) < settings.min_workers):
            return ()
        sampled = self._sample_free(idle, count)
        state.num_sampled += len(sampled)
        for client in sampled:
            state.busy[client] = None
        return sampled

    def _sample_free(self, idle: WorkerAvailability, count: int) -> Sequence[str]:
        """Sample up to `count` clients that are neither training nor buffered.

        Cost: O(count) if at least 1/CROWDED of the simulated clients remain free, else O(clients).
        """
        state, settings = self.state, self.settings
        random = Random(f"{settings.seed} clients from draw {state.num_sampled}")
        if settings.simulated and (count + len(state.busy)) * CROWDED <= settings.population * (CROWDED - 1):
            sampled: dict[str, None] = {}
            while len(sampled) < count:
                client = str(random.randrange(settings.population))
                if client not in state.busy:
                    sampled[client] = None
            return list(sampled)
        all_clients = map(str, range(settings.population)) if settings.simulated else sorted(idle.free)
        free = [client for client in all_clients if client not in state.busy and client not in state.failed_sites]
        return random.sample(free, min(count, len(free)))

    def _request_update(self, client: str) -> WorkRequest:
        state, settings = self.state, self.settings
        state.in_flight[state.next_id] = (client, state.versions.number)
        place = Place() if settings.simulated else Place(worker=client)
        params = state.versions.build_local_params(client, settings)
        inputs = {"weights": state.versions.weights}
        if client in state.residuals:
            inputs["residual"] = state.residuals[client]
        if client in state.personal:
            inputs["own"] = state.personal[client]
        if settings.own_training:
            params = {**params, "turn": state.next_id}
        return WorkRequest("local_update", inputs, params, place, Counts.QUORUM)

    def _combine(self) -> WorkRequest:
        """Request aggregation of the oldest buffered updates."""
        state, needed = self.state, self.settings.rounds.needed
        first, state.buffer = state.buffer[:needed], state.buffer[needed:]
        for sent in first:
            del state.busy[sent.client]
        state.aggregating = sorted(first, key=lambda sent: sent.work_id)
        inputs = build_combine_inputs(state.aggregating, state.versions.weights, state.server)
        params = build_combine_params(self.settings, state.aggregating, state.versions.number)
        return WorkRequest("combine", inputs, params, self.settings.combine_place, Counts.REQUIRED)

    # -- results ------------------------------------------------------------------------------------------------------

    def _handle_update(self, completed: WorkResult) -> None:
        state, failure = self.state, completed.result.failure
        client, version = state.in_flight.pop(completed.work.id)
        if failure is not None:
            self._handle_failure(client, failure)
            return
        state.failures = 0
        if state.versions.number - version > self.max_staleness:
            state.too_stale += 1
            del state.busy[client]
            return
        if "residual" in completed.result.outputs:
            state.residuals[client] = completed.result.outputs["residual"]
        if "own" in completed.result.outputs:
            state.personal[client] = completed.result.outputs["own"]
        state.traffic.add([completed.result.metrics])
        update, base = completed.result.outputs["update"], completed.work.inputs["weights"]
        state.buffer.append(
            ClientUpdate(completed.work.id, client, version, update, base, dict(completed.result.metrics))
        )

    def _handle_failure(self, client: str, failure: Failure) -> None:
        state = self.state
        state.excluded.failed(client, failure)
        if failure.cause is Cause.UNFIT and self.settings.simulated:
            state.unusable += 1  # it stays in `busy`, so it is never sampled again
            require_usable_client(state.excluded, state.unusable, self.settings)
        else:
            del state.busy[client]
        fatal = self.settings.simulated or not (state.in_flight or state.buffer)
        state.failures += fatal and counts_against_run(failure, self.settings)
        if not self.settings.simulated and failure.cause not in RECOVERABLE_CAUSES:
            state.failed_sites[client] = None  # exclude it, or it would keep failing while the others train
        if not state.in_flight and not state.buffer:
            state.failed_sites.clear()  # no other site could complete the next version
        if state.failures >= FAILURES:
            reason = f"{FAILURES} clients failed in a row; the last was client {client} ({failure.cause})"
            raise RunFailed(f"{reason}: {failure.message}", traceback=failure.traceback)

    def _handle_aggregate(self, completed: WorkResult) -> Row:
        state = self.state
        metrics = {**completed.result.metrics, "too_stale": float(state.too_stale), **state.traffic.metrics}
        row = state.versions.record_aggregate(completed, state.aggregating, metrics, self.settings)
        state.aggregating, state.too_stale = [], 0
        state.server = completed.result.outputs.get("server", NONE)
        state.failed_sites.clear()
        return row
