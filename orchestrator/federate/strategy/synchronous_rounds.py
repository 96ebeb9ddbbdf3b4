"""Synchronous federated learning: sampled clients train from the newest weights; a rule aggregates the updates."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, pairwise
from math import ceil, fsum, isfinite
from operator import attrgetter, mul
from random import Random

from msgspec import Struct, field

from ripieno.orchestrator.engine.core.messages import (
    NONE,
    REDOES,
    REMOTE,
    RETRY,
    Cause,
    Counts,
    Failure,
    Json,
    Place,
    Ref,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.federate.strategy.client_bundling import BUNDLE, ClientBundling, pack_requests, unpack_result
from ripieno.orchestrator.federate.strategy.client_sampling import (
    ClientPopulation,
    sample_next_available,
    select_fastest,
)
from ripieno.orchestrator.federate.strategy.excluded_clients import ExcludedClients
from ripieno.orchestrator.federate.strategy.global_model_versions import FederatedStrategy, GlobalModel, Phase
from ripieno.orchestrator.federate.strategy.settings_and_metrics import (
    RECOVERABLE_CAUSES,
    ClientUpdate,
    FederationSettings,
    build_combine_inputs,
    build_combine_params,
    build_group_params,
    compute_gradient_signals,
    counts_against_run,
    require_usable_client,
)
from ripieno.orchestrator.runtime.strategy.worker_metric_aggregation import Traffic
from ripieno.orchestrator.runtime.strategy.worker_operation_request import WorkRequest

SINGLE_UPDATE, GROUP_UPDATE, MEAN_UPDATE = "local_update", "local_updates", "mean_update"
"""The operations that train one client, a vectorized group, and a group one by one."""


ATTEMPTS = 3  # the run fails after every client of one round has failed this often


class State(
    Struct,
    rename={
        "saved_ids": "spared",
        "personal": "own",
        "last_worker": "homes",
        "requested": "asked",
        "in_flight": "out",
        "aggregating": "combining",
        "excluded": "left_out",
        "unusable": "unfit",
        "failing_sites": "failing",
    },
):
    """The state of `Federation`."""

    versions: GlobalModel = field(default_factory=GlobalModel)
    next_id: int = 0
    saved_ids: int = 0  # work ids saved by training clients in groups
    attempt: int = 0  # times that all sampled clients, or all connected sites, failed in this round
    server: Ref = NONE  # the rule's server state
    memory: dict[str, Ref] = {}  # client -> client state
    personal: dict[str, Ref] = {}  # client -> personalized parameters
    residuals: dict[str, Ref] = {}  # client -> compression residual of its last counted update
    traffic: Traffic = field(default_factory=Traffic)
    last_worker: dict[str, str] = {}  # simulated client -> its last worker
    requested: dict[str, None] = {}  # clients of this round
    in_flight: dict[int, str] = {}  # work id -> client, or the first of a group
    sent: list[ClientUpdate] = []  # counted updates in order of work id, set when the quorum is met
    aggregating: bool = False  # aggregation is running
    signals: dict[str, float] = {}
    excluded: ExcludedClients = field(default_factory=ExcludedClients)
    unusable: dict[str, None] = {}  # permanently unusable simulated clients
    failing_sites: dict[str, None] = {}  # sites that failed since the last version, latest last
    step_state: Ref = NONE  # state of the server's optimizer and hooks, unless it is part of `server`
    discarded: dict[str, int | None] = {}  # client that missed its latest quorum -> id of that work, if it ran
    bundling: ClientBundling = field(default_factory=ClientBundling)


class Federation(FederatedStrategy):
    """The synchronous `federate` strategy. A round is local updates (QUORUM), then aggregation (REQUIRED).

    Simulated clients are sampled from the seed and requested at once, even if they outnumber the workers. Sites are
    sampled from those connected and idle, and latecomers are added until there are enough.

    Invariant: a client is asked at most once per round, unless its work was lost. Its state is updated only if its
    update is counted. A failed client is not counted. If all fail, others are sampled, preferring sites that have not
    failed. An unusable client is never sampled again. A client that missed a quorum is waited for the next time.
    Exact: the rule sums in order of work id, regardless of arrival order.
    """

    state: State

    def __init__(self, settings: FederationSettings) -> None:
        self.settings = settings
        self.state = State()

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state, settings = self.state, self.settings
        items = [*map(self._make_work, state.versions.take_requests(settings, idle.ready, state.personal))]
        if state.versions.phase is Phase.OPEN:
            if state.bundling.unfinished:
                items.extend(self._repeat_unfinished())
            elif not state.sent:
                items.extend(self._make_work(request) for request in self._request_updates(idle))
            elif not (state.aggregating or state.in_flight):
                items.append(self._make_work(self._combine(idle)))
        return items

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        rows: list[Row] = []
        counted: list[WorkResult] = []
        for completed in results:
            if completed.work.kind == BUNDLE:
                finished, unfinished = unpack_result(completed)
                counted += finished
                self.state.bundling.unfinished += unfinished
                self.state.in_flight.pop(completed.work.id, None)
            elif completed.work.kind in (SINGLE_UPDATE, GROUP_UPDATE, MEAN_UPDATE):
                if completed.result.failure is None:
                    counted.append(completed)
                else:
                    self._handle_failure(completed, completed.result.failure)
            elif completed.work.kind == "combine":
                rows.append(self._handle_aggregate(completed))
            else:
                rows.extend(self.state.versions.record_result(completed))
        if counted:
            self._handle_quorum(counted)
        return rows

    def may_ask(self, worker: str) -> bool:
        state, settings = self.state, self.settings
        if settings.simulated or state.versions.phase is not Phase.OPEN or state.sent:
            return False
        return worker in state.requested or len(state.requested) < settings.rounds.sampled

    @property
    def signals(self) -> Mapping[str, float]:
        return self.state.signals

    def list_live_refs(self) -> Iterable[Ref]:
        state = self.state
        refs = {*state.versions.refs(self.settings), state.server, state.step_state}
        refs.update(self.list_idle_refs())
        refs.update(ref for sent in state.sent for ref in sent.refs())
        return refs - {NONE}

    def restart_round(self) -> int:
        """Forget the open round's clients and their updates, and return its number."""
        state = self.state
        state.requested, state.in_flight = {}, {}
        state.sent = []
        state.aggregating = False
        state.bundling.ids, state.bundling.unfinished = {}, []
        state.versions.weighting.missed = []
        return self._round

    def list_idle_refs(self) -> Iterable[Ref]:
        """Return the values that are read only when their client is sampled."""
        return chain(self.state.memory.values(), self.state.personal.values(), self.state.residuals.values())

    # -- requests -----------------------------------------------------------------------------------------------------

    @property
    def _round(self) -> int:
        """The current round. Round 0 initializes the weights, and round n produces version n."""
        versions = self.state.versions
        return 0 if versions.phase is Phase.BEGIN else versions.number + 1

    def _make_work(self, request: WorkRequest) -> Work:
        state = self.state
        persistent = self.settings.is_irreplaceable(request.kind)
        work = request.to_work(state.next_id, self._round, self.settings.model, irreplaceable=persistent)
        state.next_id += 1
        return work

    def _sample_clients(self, idle: WorkerAvailability) -> Sequence[str]:
        """Sample the clients to start now."""
        state, settings = self.state, self.settings
        if settings.simulated and state.requested:
            return ()
        random = Random(
            state.versions.make_sampling_seed(
                f"{settings.seed} clients of round {self._round}, attempt {state.attempt}"
            )
        )
        if not settings.simulated:
            names = self._sample_sites(idle, random)
        else:
            population = ClientPopulation(settings.population, state.unusable, state.versions.sizes)
            drawn = sample_next_available(settings.draw, population, settings.rounds.sampled, self._round, random)
            if not drawn:
                raise RunFailed(
                    f"federate.draw.trace leaves no client available in round {self._round} or later. List more rounds "
                    "in the trace, or lower federate.rounds"
                )
            weighting = state.versions.weighting
            names = select_fastest(settings.draw, population, [*drawn], settings.rounds.needed, state.discarded)
            weighting.factors = {name: drawn[name] for name in names if drawn[name] != 1}
            weighting.missed = sorted(drawn.keys() - names)
            if settings.waits_for_retries:
                state.discarded |= dict.fromkeys(weighting.missed)
        state.requested.update(dict.fromkeys(names))
        return names

    def _sample_sites(self, idle: WorkerAvailability, random: Random) -> Sequence[str]:
        """Sample idle sites until enough are asked."""
        state, settings = self.state, self.settings
        if not state.requested and len(idle.free) < settings.min_workers:
            return ()
        count = settings.rounds.sampled - len(state.requested)
        free = sorted(worker for worker in idle.free if worker not in state.requested)
        longest_ago = [site for site in state.failing_sites if site in free][:count]
        candidates = [site for site in free if site not in state.failing_sites] or longest_ago
        return random.sample(candidates, min(count, len(candidates)))

    def _request_updates(self, idle: WorkerAvailability) -> Iterator[WorkRequest]:
        """Sample clients and request their training, alone or in groups."""
        settings, clients = self.settings, self._sample_clients(idle)
        if settings.group_size > 1:
            return map(self._request_group, split_into_groups(clients, settings.group_size))
        has_remote_workers = bool(clients) and any(REMOTE in joined.labels for joined in idle.joined.values())
        if 0 < settings.mean_groups < len(clients) and (has_remote_workers or settings.averages_on_device):
            return map(self._request_group, split_into_groups(clients, ceil(len(clients) / settings.mean_groups)))
        if settings.bundles and clients and not has_remote_workers:
            state = self.state
            bundles = state.bundling.plan(
                clients, state.versions.sizes, idle.ready, equal_steps="steps" in settings.local
            )
            if bundles:
                state.bundling.ids = {client: id_ for id_, client in enumerate(clients, start=state.next_id)}
                return map(self._request_bundle, bundles)
        return map(self._request_update, clients)

    def _request_bundle(self, clients: Sequence[str]) -> WorkRequest:
        return pack_requests({client: self._request_update(client) for client in clients})

    def _repeat_unfinished(self) -> Sequence[Work]:
        """Request the clients that failed in bundles, once the quorum of all bundles is over."""
        state = self.state
        if state.in_flight:
            return ()
        clients, state.bundling.unfinished = state.bundling.unfinished, []
        return [self._make_work(self._request_update(client)) for client in clients]

    def _request_group(self, clients: Sequence[str]) -> WorkRequest:
        """Request training of a group. Each client is seeded by the work id that it would have had on its own."""
        state, settings = self.state, self.settings
        state.in_flight[state.next_id] = clients[0]
        first_id = state.next_id + state.saved_ids
        state.saved_ids += len(clients) - 1
        if settings.group_size > 1:
            kind, params = GROUP_UPDATE, build_group_params(settings, clients, state.versions.number)
        else:
            local = state.versions.build_local_params(clients[0], settings)
            kind = MEAN_UPDATE
            params = {"clients": [*map(int, clients)], "local": local, "equal": settings.equal_weights}
            params = {**params, **settings.kept_on_worker}
        if factors := state.versions.weighting.factors:
            params = {**params, "factors": {client: factors.get(client, 1.0) for client in clients}}
        inputs = {"weights": state.versions.weights}
        return WorkRequest(kind, inputs, {**params, "first_id": first_id}, Place(), Counts.QUORUM)

    def _request_update(self, client: str) -> WorkRequest:
        state, settings = self.state, self.settings
        inputs = {"weights": state.versions.weights}
        inputs |= {"own": state.personal.get(client, NONE), "residual": state.residuals.get(client, NONE)}
        if settings.control:
            inputs |= {"server": state.server, "client": state.memory.get(client, NONE)}
        state.in_flight[state.next_id] = client
        place = Place(prefer=state.last_worker.get(client, "")) if settings.simulated else Place(worker=client)
        params = {**state.versions.build_local_params(client, settings), **settings.kept_on_worker}
        if client in state.discarded:
            params = {**params, RETRY: state.discarded.pop(client)}
        return WorkRequest(SINGLE_UPDATE, {k: ref for k, ref in inputs.items() if ref}, params, place, Counts.QUORUM)

    def _combine(self, idle: WorkerAvailability) -> WorkRequest:
        state = self.state
        state.aggregating = True
        inputs = build_combine_inputs(state.sent, state.versions.weights, state.server)
        inputs = {**inputs, "step_state": state.step_state} if state.step_state else inputs
        params = build_combine_params(self.settings, state.sent, state.versions.number, *self._weigh(idle))
        if self.settings.keeps_updates:
            redone: Json = [MEAN_UPDATE, 1] if state.sent[0].shared else [SINGLE_UPDATE, len(state.sent)]
            params = {**params, REDOES: redone}
        return WorkRequest("combine", inputs, params, self.settings.combine_place, Counts.REQUIRED)

    def _weigh(self, idle: WorkerAvailability) -> tuple[Sequence[float], float]:
        """Return the weight of each counted update, and the factor on their mean."""
        state, settings, weighting = self.state, self.settings, self.state.versions.weighting
        clients = [update.client for update in state.sent]
        weights = [
            (1.0 if settings.equal_weights else u.weight) * weighting.factors.get(u.client, 1) for u in state.sent
        ]
        if not settings.unbiased:
            return weights, 1.0
        pulls = weights = [*map(mul, weights, weighting.settle_missed(clients, settings.rounds.sampled))]
        if settings.rule["name"] == "fednova":  # it multiplies its mean by the cohort's mean number of steps
            steps = fsum(weight * update.metrics["steps"] for weight, update in zip(weights, state.sent, strict=True))
            per_step = fsum(weights) / (steps or 1)
            pulls = [weight * per_step for weight in weights]

        def is_present(client: str) -> bool:
            if not settings.simulated:
                return client in idle.ready
            return client not in state.unusable and not settings.draw.has_left(client, self._round)

        return weights, weighting.scale_step(clients, pulls, is_present)

    # -- results ------------------------------------------------------------------------------------------------------

    def _handle_failure(self, completed: WorkResult, failure: Failure) -> None:
        state, clients = self.state, list_clients(completed.work)
        if state.in_flight.pop(completed.work.id, None) is None:
            return  # its round is over
        for client in clients:
            self._exclude_client(client, failure)
        # Sites that have not failed are asked first.
        all_failed = self.settings.simulated or clients[0] in state.failing_sites
        if not self.settings.simulated:
            state.failing_sites.pop(clients[0], None)
            state.failing_sites[clients[0]] = None
            if failure.cause in RECOVERABLE_CAUSES:  # other causes would only repeat on a retry
                state.requested.pop(clients[0], None)
        if not (state.in_flight or state.sent):
            self._resample_round(failure, all_failed)

    def _exclude_client(self, client: str, failure: Failure) -> None:
        state = self.state
        state.excluded.failed(client, failure)
        if failure.cause is Cause.UNFIT:
            state.unusable[client] = None
            require_usable_client(state.excluded, len(state.unusable), self.settings)

    def _resample_round(self, failure: Failure, all_failed: bool = True) -> None:
        """Resample after every client of the round failed. Raise RunFailed after ATTEMPTS such failures."""
        state = self.state
        state.requested.clear()
        state.bundling.ids.clear()
        state.attempt += all_failed and counts_against_run(failure, self.settings)
        if state.attempt >= ATTEMPTS:
            reason = f"all sampled clients failed in round {self._round}, {ATTEMPTS} times in a row"
            raise RunFailed(f"{reason}; last error: {failure.cause}: {failure.message}", traceback=failure.traceback)

    def _handle_quorum(self, counted: Sequence[WorkResult]) -> None:
        state, latest = self.state, None
        for completed in counted:
            state.in_flight.pop(completed.work.id, None)
        if self.settings.waits_for_retries:
            state.discarded |= {client: work_id for work_id, client in state.in_flight.items()}
        state.versions.weighting.missed += state.in_flight.values()
        state.in_flight.clear()
        for completed in sorted(counted, key=lambda completed: completed.work.id):
            if completed.work.kind != SINGLE_UPDATE:
                latest = self._count_each(completed) or latest
            else:
                self._count(completed)
        if self.settings.bundles:
            state.sent.sort(key=attrgetter("work_id"))
            singles = (completed for completed in counted if completed.work.kind == SINGLE_UPDATE)
            state.bundling.record(singles, equal_steps="steps" in self.settings.local)
        state.traffic.add(completed.result.metrics for completed in counted)
        if latest is not None and not state.sent:
            self._resample_round(latest)

    def _count_each(self, completed: WorkResult) -> Failure | None:
        """Count each client of a group, and return the last failure among them, if any."""
        state, first_id, latest = self.state, completed.work.params["first_id"], None
        assert isinstance(first_id, int)
        ((output, update),) = completed.result.outputs.items()
        base = completed.work.inputs["weights"]
        for id_, (client, metrics, failure) in enumerate(split_client_results(completed), start=first_id):
            if failure is None:
                shared = f"{output}.{first_id}"
                state.sent.append(
                    ClientUpdate(id_, client, state.versions.number, update, base, metrics, shared=shared)
                )
            else:
                self._exclude_client(client, failure)
                latest = failure
        return latest

    def _count(self, completed: WorkResult) -> None:
        state, client, outputs = self.state, str(completed.work.params["client"]), completed.result.outputs
        state.sent.append(
            ClientUpdate(
                state.bundling.ids.get(client, completed.work.id),
                client,
                state.versions.number,
                outputs["update"],
                completed.work.inputs["weights"],
                dict(completed.result.metrics),
                outputs.get("client", NONE),
                completed.work.inputs.get("client", NONE),
            )
        )
        if "client" in outputs:
            state.memory[client] = outputs["client"]
        if "own" in outputs:
            state.personal[client] = outputs["own"]
        if "residual" in outputs:
            state.residuals[client] = outputs["residual"]
        if self.settings.simulated and len(outputs) > 1:  # the client has state
            state.last_worker[client] = completed.result.worker

    def _handle_aggregate(self, completed: WorkResult) -> Row:
        state, outputs, metrics = self.state, completed.result.outputs, completed.result.metrics
        state.server, state.step_state = outputs.get("server", NONE), outputs.get("step_state", NONE)
        state.signals = dict(compute_gradient_signals(state.sent, metrics))
        row = state.versions.record_aggregate(
            completed, state.sent, {**metrics, **state.traffic.metrics}, self.settings
        )
        state.sent, state.aggregating, state.attempt = [], False, 0
        state.requested.clear()
        state.failing_sites.clear()
        state.bundling.ids.clear()
        state.versions.weighting.missed.clear()
        return row


def split_into_groups(clients: Sequence[str], max_size: int) -> Iterator[Sequence[str]]:
    """Split the clients, in order, into nearly equal groups of at most `max_size`."""
    parts = ceil(len(clients) / max_size)
    bounds = (len(clients) * part // parts for part in range(parts + 1)) if parts else ()
    return (clients[first:last] for first, last in pairwise(bounds))


def list_clients(work: Work) -> Sequence[str]:
    """Return the clients that a work item trains."""
    clients = work.params.get("clients")
    return [str(client) for client in clients] if isinstance(clients, Sequence) else [str(work.params["client"])]


def split_client_results(completed: WorkResult) -> Iterator[tuple[str, dict[str, float], Failure | None]]:
    """Yield each client of a group with its metrics and its failure, if any."""
    metrics: dict[str, dict[str, float]] = {client: {} for client in list_clients(completed.work)}
    for name, metric in completed.result.metrics.items():
        name, _, client = name.rpartition(".")
        metrics[client][name] = metric
    return (
        (client, client_metrics, _find_failure(client, client_metrics)) for client, client_metrics in metrics.items()
    )


def _find_failure(client: str, metrics: Mapping[str, float]) -> Failure | None:
    """Return the failure that the client would have had if trained alone."""
    if not metrics["weight"]:
        return Failure(
            Cause.UNFIT,
            f"client {client} cannot take part: it has too few samples, or all its samples have a weight of 0 in the "
            "loss",
        )
    if not (isfinite(metrics["loss"]) and isfinite(metrics["update_norm"])):
        problem = f"the loss of client {client} became NaN or Inf. Lower the learning rate or the local epochs."
        return Failure(Cause.NON_FINITE, problem)
    return None
