"""Federated rounds with secure aggregation: sites mask their updates, so the server learns only the sum."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from random import Random

from msgspec import Struct, field

from ripieno.orchestrator.engine.core.messages import (
    AGGREGATOR,
    NONE,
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
from ripieno.orchestrator.engine.core.quorum_config_requirements import MIN_SITES
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.federate.strategy.excluded_clients import ExcludedClients
from ripieno.orchestrator.federate.strategy.global_model_versions import FederatedStrategy, GlobalModel, Phase
from ripieno.orchestrator.federate.strategy.settings_and_metrics import (
    RECOVERABLE_CAUSES,
    ClientUpdate,
    FederationSettings,
    build_combine_inputs,
    build_combine_params,
)
from ripieno.orchestrator.runtime.strategy.worker_metric_aggregation import Traffic
from ripieno.orchestrator.runtime.strategy.worker_operation_request import WorkRequest
from ripieno.orchestrator.train.backup_workers.deadline_and_min_results import MIN_RESULTS

ATTEMPTS = 10  # consecutive attempts at one round with too few sites that end the run


class Stage(IntEnum):
    """The stage of a round. All remaining sites take part in the first four."""

    KEYS = 0
    SHARES = 1
    UPDATE = 2
    OPENING = 3
    SUM = 4
    COMBINE = 5


KINDS = ("secure_keys", "secure_shares", "secure_update", "secure_opening")
"""The operation of each stage."""
OUTPUTS = ("keys", "sealed", "masked", "opened")


def compute_threshold(sites: int) -> int:
    """Return how many of a round's sites must finish it: a majority, so two halves cannot unmask different sums."""
    return sites // 2 + 1


class State(Struct, rename={"requested": "asked", "in_flight": "out", "stage_outputs": "told", "excluded": "left_out"}):
    """The state of `SecureFederation`. `stage_outputs` holds each site's output per stage."""

    versions: GlobalModel = field(default_factory=GlobalModel)
    next_id: int = 0
    attempt: int = 0
    server: Ref = NONE  # the server optimizer's state
    stage: Stage = Stage.KEYS
    requested: dict[str, None] = {}  # sites asked in this stage
    in_flight: dict[int, str] = {}  # work id -> site
    stage_outputs: list[dict[str, Ref]] = field(default_factory=lambda: [{}, {}, {}, {}])
    metrics: dict[str, dict[str, float]] = {}  # training metrics by site
    sent: ClientUpdate | None = None  # the mean update, as if from one client
    traffic: Traffic = field(default_factory=Traffic)
    excluded: ExcludedClients = field(default_factory=ExcludedClients)


class SecureFederation(FederatedStrategy):
    """The `federate` strategy with secure aggregation.

    A round has four stages on the sites (QUORUM), then the unmasked sum and its aggregation (REQUIRED).

    Invariant: a site that misses a stage is left out of the later ones. A round continues while more than half of its
    initial sites remain, and otherwise restarts with new keys. No site is asked to unmask a sum twice.
    Source: see `trainers.secure_aggregation.masking_protocol`.
    """

    state: State

    def __init__(self, settings: FederationSettings) -> None:
        self.settings = settings
        self.state = State()

    @property
    def signals(self) -> Mapping[str, float]:
        """The minimum number of results, below which the round would restart."""
        return {MIN_RESULTS: float(self._min_sites)}

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state = self.state
        items = [self._make_work(request) for request in state.versions.take_requests(self.settings)]
        if state.versions.phase is Phase.OPEN:
            items.extend(self._make_work(request) for request in self._list_requests(idle))
        return items

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        rows: list[Row] = []
        counted: list[WorkResult] = []
        for completed in results:
            if completed.work.kind in KINDS:
                if completed.result.failure is None:
                    counted.append(completed)
                else:
                    self._handle_failure(completed, completed.result.failure)
            elif completed.work.kind == "secure_sum":
                self._handle_sum(completed)
            elif completed.work.kind == "combine":
                rows.append(self._handle_aggregate(completed))
            else:
                rows.extend(self.state.versions.record_result(completed))
        if counted:
            self._finish_stage(counted)
        return rows

    def may_ask(self, worker: str) -> bool:
        state = self.state
        if state.versions.phase is not Phase.OPEN or state.stage is not Stage.KEYS:
            return False
        return worker in state.requested or len(state.requested) < self.settings.rounds.sampled

    def list_live_refs(self) -> Iterable[Ref]:
        state = self.state
        refs = {
            *state.versions.refs(self.settings),
            state.server,
            *(ref for shares in state.stage_outputs for ref in shares.values()),
        }
        refs.update(state.sent.refs() if state.sent else ())
        return refs - {NONE}

    # -- requests -----------------------------------------------------------------------------------------------------

    def _make_work(self, request: WorkRequest) -> Work:
        """Create the next work item. Round n produces version n. Site outputs cannot be recomputed, and are kept."""
        state, versions = self.state, self.state.versions
        round_ = 0 if versions.phase is Phase.BEGIN else versions.number + 1
        work = request.to_work(state.next_id, round_, self.settings.model, irreplaceable=request.kind in KINDS)
        state.next_id += 1
        if work.place.worker:
            state.in_flight[work.id] = work.place.worker
        return work

    def _list_requests(self, idle: WorkerAvailability) -> Iterable[WorkRequest]:
        state = self.state
        if state.stage is Stage.KEYS:
            sites = self._sample_clients(idle)
        elif state.requested:
            return
        else:
            sites = list(state.stage_outputs[state.stage - 1]) if state.stage < Stage.SUM else [AGGREGATOR]
        state.requested.update(dict.fromkeys(sites))
        if state.stage is Stage.SUM:
            yield self._sum()
        elif state.stage is Stage.COMBINE:
            assert state.sent is not None
            inputs = build_combine_inputs([state.sent], state.versions.weights, state.server)
            scale, sizes = 1.0, [metrics["weight"] for metrics in state.metrics.values()]
            if self.settings.unbiased:
                scale = state.versions.weighting.scale_step([*state.metrics], sizes, idle.ready.__contains__)
            params = build_combine_params(self.settings, [state.sent], state.versions.number, scale=scale)
            yield WorkRequest("combine", inputs, params, Place(role=AGGREGATOR), Counts.REQUIRED)
        else:
            yield from map(self._request_site_stage, sites)

    def _sample_clients(self, idle: WorkerAvailability) -> Sequence[str]:
        """Sample idle sites until enough are asked."""
        state, settings = self.state, self.settings
        if not state.requested and len(idle.free) < max(MIN_SITES, settings.min_workers):
            return ()
        free = sorted(worker for worker in idle.free if worker not in state.requested)
        random = Random(
            state.versions.make_sampling_seed(
                f"{settings.seed} sites of round {state.versions.number + 1}, attempt {state.attempt}"
            )
        )
        return random.sample(free, min(settings.rounds.sampled - len(state.requested), len(free)))

    def _request_site_stage(self, site: str) -> WorkRequest:
        state, stage = self.state, self.state.stage
        keys, sealed, masked, _ = state.stage_outputs
        params: dict[str, Json] = {"client": site, "sites": [*keys], "threshold": self._threshold}
        inputs: Mapping[str, Ref] = {}
        if stage is Stage.SHARES:
            inputs = self._number_outputs("keys", keys)
        elif stage is Stage.UPDATE:
            inputs = {"weights": state.versions.weights, **self._number_outputs("sealed", sealed)}
            params = {**state.versions.build_local_params(site, self.settings), **params, "there": [*sealed]}
        elif stage is Stage.OPENING:
            params["there"] = [*masked]
        return WorkRequest(KINDS[stage], inputs, params, Place(worker=site), Counts.QUORUM)

    def _sum(self) -> WorkRequest:
        keys, sealed, masked, opened = self.state.stage_outputs
        inputs = {
            "weights": self.state.versions.weights,
            **self._number_outputs("keys", keys),
            **self._number_outputs("masked", masked),
            **self._number_outputs("opened", opened),
        }
        params: dict[str, Json] = {
            "sites": [*keys],
            "there": {site: self.state.metrics[site]["weight"] for site in masked},
            "gone": [site for site in sealed if site not in masked],
            "opened": [*opened],
        }
        return WorkRequest("secure_sum", inputs, params, Place(role=AGGREGATOR), Counts.REQUIRED)

    def _number_outputs(self, prefix: str, outputs: Mapping[str, Ref]) -> Mapping[str, Ref]:
        """Name each site's output by the site's index among those that sent keys."""
        return {
            f"{prefix}.{number}": outputs[site]
            for number, site in enumerate(self.state.stage_outputs[0])
            if site in outputs
        }

    @property
    def _threshold(self) -> int:
        return compute_threshold(len(self.state.stage_outputs[0]))

    @property
    def _min_sites(self) -> int:
        """The number of sites that must respond in each stage."""
        return max(MIN_SITES, self._threshold)

    # -- results ------------------------------------------------------------------------------------------------------

    def _handle_failure(self, completed: WorkResult, failure: Failure) -> None:
        state = self.state
        site = state.in_flight.pop(completed.work.id, None)
        if site is None:
            return  # its stage is over
        state.excluded.failed(site, failure)
        if state.stage is Stage.KEYS and failure.cause in RECOVERABLE_CAUSES:
            state.requested.pop(site, None)
        if not state.in_flight:
            self._restart_round(f"last error: {failure.cause}: {failure.message}")

    def _finish_stage(self, counted: Sequence[WorkResult]) -> None:
        """Finish a stage. Sites that missed its quorum are out of this round."""
        state, stage = self.state, self.state.stage
        by_site = {str(completed.work.params["client"]): completed.result for completed in counted}
        state.stage_outputs[stage] = {site: by_site[site].outputs[OUTPUTS[stage]] for site in sorted(by_site)}
        if stage is Stage.UPDATE:
            state.metrics = {site: dict(result.metrics) for site, result in by_site.items()}
        state.in_flight.clear()
        state.requested.clear()
        if len(by_site) < self._min_sites:
            self._restart_round(f"{len(by_site)} of {len(state.stage_outputs[0])} sites were left")
        else:
            state.stage = Stage(stage + 1)

    def _restart_round(self, why: str) -> None:
        """Restart the round. Raise RunFailed after ATTEMPTS restarts in a row."""
        state = self.state
        state.attempt += 1
        if state.attempt >= ATTEMPTS:
            round_ = state.versions.number + 1
            raise RunFailed(
                f"too few sites completed the secure aggregation of round {round_} in {ATTEMPTS} attempts "
                f"(check the sites with `ripieno site status`); {why}"
            )
        self._clear()

    def _clear(self) -> None:
        state = self.state
        state.stage, state.stage_outputs, state.metrics, state.sent = Stage.KEYS, [{}, {}, {}, {}], {}, None
        state.requested.clear()

    def _handle_sum(self, completed: WorkResult) -> None:
        state = self.state
        metrics = {name: sum(values[name] for values in state.metrics.values()) for name in ("samples", "weight")}
        base = state.versions.weights
        state.sent = ClientUpdate(
            completed.work.id, "all", state.versions.number, completed.result.outputs["update"], base, metrics
        )
        state.stage = Stage.COMBINE
        state.requested.clear()

    def _handle_aggregate(self, completed: WorkResult) -> Row:
        state, metrics = self.state, dict(completed.result.metrics)
        state.server = completed.result.outputs.get("server", NONE)
        clients = [ClientUpdate(0, site, 0, NONE, NONE, metrics) for site, metrics in state.metrics.items()]
        metrics |= {"counted": float(len(clients)), "samples": sum(client.metrics["samples"] for client in clients)}
        row = state.versions.record_aggregate(completed, clients, metrics, self.settings)
        state.attempt = 0
        self._clear()
        return row
