"""Settings, work parameters and metrics shared by the federated strategies."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import hypot, inf, sqrt
from statistics import quantiles
from typing import Any, NamedTuple

from msgspec import Struct

from ripieno.orchestrator.engine.core.messages import (
    AGGREGATOR,
    NONE,
    ON_DEVICE,
    ON_HOST,
    OPTIONAL,
    STOP_AFTER,
    WITHHELD,
    WORKER,
    Cause,
    Failure,
    Json,
    Place,
    Ref,
)
from ripieno.orchestrator.engine.spaces.trial_score import Mode, infer_direction
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.federate.strategy.client_sampling import ClientSampling
from ripieno.orchestrator.federate.strategy.excluded_clients import ExcludedClients
from ripieno.orchestrator.federate.strategy.privacy_spent import CLIPPED
from ripieno.orchestrator.runtime.strategy.worker_metric_aggregation import MIN_STEP_LENGTH, weighted_mean

DECILES = 10

MAX_LISTED_CLIENTS = 10_000
"""Maximum number of clients whose sample counts are recorded; see `operations.federate.client_data_partition`."""


RECOVERABLE_CAUSES = (Cause.LOST_WORKER, Cause.LOST_NODE, Cause.PREEMPTED)
"""Failure causes after which a site may be asked again before the next version."""

PERSONAL_PREFIX = "own_"
"""Prefix of the metrics of a client's personalized model."""

METRIC = "metric."
"""Prefix of the task's metrics in a client's result."""

LAMBDA = "lambda."
"""Prefix of the weight that a rule learned for a client."""

MAX_NAMES = 50  # different metrics, since sites choose the names

NOT_SHOWN = ("sum_norm2", "mean_norm2", ON_HOST)
"""Round metrics that are only for the quorum or a replay, and are not logged."""


@dataclass(frozen=True, slots=True)
class Rounds:
    """The number and size of federated rounds.

    Attributes:
        rounds: Number of model versions to produce, >= 1.
        needed: Updates needed per round, >= 1.
        sampled: Clients sampled per round, >= needed.
        evaluate_every: Rounds between validations, >= 1.
    """

    rounds: int
    needed: int
    sampled: int
    evaluate_every: int = 1


class ClientEvaluationSettings(NamedTuple):
    """Rounds between federated evaluations, the maximum number of clients in each, and the split that sites use."""

    every: int
    clients: int
    split: str


@dataclass(frozen=True, slots=True)
class FederationSettings:
    """Settings of a federated run.

    Attributes:
        seed: The run's seed, which determines client sampling.
        population: Total number of clients, >= 1.
        partition: Split of the training data among simulated clients; see `trainers.data.client_partition`. None means
            that each worker is a site with its own data.
        local: Client training: {"epochs", "batch_size", "drop_last"}.
        optimizer: Client optimizer: {"name", "lr", …}.
        rule: Aggregation rule: {"name", options…}.
        proxy: The server's proxy dataset; see `ProxySet`.
        decay: Factor in (0, 1] on the client learning rate per round.
        control: Kind of client state that corrects drift, see `Rule`; "" for none.
        server_optimizer: Optimizer applied to the aggregated update: {"name", "lr", …}. None applies it unchanged.
        privacy: {"clip_norm", "noise_multiplier"}, see `trainers.aggregation.dp_fedavg`; None for no clipping or noise.
        model: Arguments of `Task.model`.
        started: Start from the weights START instead of a new initialization.
        min_workers: Sites that must be connected before a round starts, >= 1.
        compression: Codec for updates: {"name", options…}, see `trainers.gradient_compression`; None for none.
        draw: Sampling of simulated clients.
        personal: Patterns of the parameters that stay on clients; see `trainers.operations.federate.personalization`.
        averages_personal: The final model gets their mean.
        group_size: Simulated clients trained in one work item, >= 1.
        summed: Such a group returns only the sum of its weights, which is all that the rule needs.
        mean_groups: If workers have GPUs or are on other hosts, split a round into this many groups that each output
            only their mean. 0 if the rule or the quorum needs each update.
        on_workers: Workers initialize and validate the model instead of the aggregator, which has no GPU.
        combines_on_workers: They also run the rule, because it trains or evaluates on the proxy dataset.
        averages_on_device: Each worker is one process with a GPU, which can hold the sum of a group.
        combines_on_device: Workers run the rule on their GPU; see `with_inputs_on_device`.
        keeps_updates: The only worker does that, so the updates never leave its GPU; see `kept_updates`.
        client_evaluation: Federated evaluation; None for none.
        waits_for_retries: A round waits for a client whose previous update missed the quorum.
        schedule: The scheduler of the clients' learning rate: {"name", options…}; None for none.
        client_state: Keep the state that the task stores on each client.
        equal_weights: Each client has the weight 1, whatever its size.
        unbiased: Correct the mean for partial participation; see `client_weighting`.
        bundles: A work item may train several clients; see `client_bundling`.
        own_training: `Task.fit_client` replaces the local training.
        sites: The names of the sites that may connect.
        labels: The simulated clients' names in metrics, by number. Empty if they have none.
        keep_best: The validation metric and its direction that select the run's model; None keeps the last version.
        malicious: The simulated clients that carry out `attack`: {"name", options…}.
    """

    seed: int
    rounds: Rounds
    population: int
    partition: Mapping[str, Json] | None
    local: Mapping[str, Json]
    optimizer: Mapping[str, Any]
    rule: Mapping[str, Json]
    proxy: Mapping[str, Json]
    decay: float = 1.0
    control: str = ""
    server_optimizer: Mapping[str, Any] | None = None
    privacy: Mapping[str, Json] | None = None
    model: Mapping[str, Any] = field(default_factory=dict)
    started: bool = False
    min_workers: int = 1
    compression: Mapping[str, Json] | None = None
    draw: ClientSampling = field(default_factory=ClientSampling)
    personal: Sequence[str] = ()
    averages_personal: bool = False
    group_size: int = 1
    summed: bool = False
    mean_groups: int = 0
    on_workers: bool = False
    combines_on_workers: bool = False
    averages_on_device: bool = False
    combines_on_device: bool = False
    keeps_updates: bool = False
    client_evaluation: ClientEvaluationSettings | None = None
    waits_for_retries: bool = False
    schedule: Json = None
    client_state: bool = False
    equal_weights: bool = False
    unbiased: bool = False
    bundles: bool = False
    own_training: bool = False
    sites: Sequence[str] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    keep_best: tuple[str, Mode] | None = None
    malicious: frozenset[str] = frozenset()
    attack: Json = None

    def label_metric(self, name: str) -> str:
        """Return a metric's name, with the client's label in place of its number."""
        client = name.removeprefix(LAMBDA)
        return LAMBDA + self.labels.get(client, client) if name.startswith(LAMBDA) else name

    def encode_own_training(self, client: str) -> Mapping[str, Json]:
        """Return the work parameters that select the task's own methods, whose errors concern only this client."""
        if not self.own_training:
            return {}
        place = [int(client), self.population] if self.simulated else [self.sites.index(client), len(self.sites)]
        return {"own_training": place, OPTIONAL: True}

    def encode_progress(self, version: int) -> Mapping[str, Json]:
        """Return the work parameters with the fraction of the training that is done at `version` + 1."""
        return {"progress": min(1.0, (version + 1) / self.rounds.rounds)}

    @property
    def needs_sizes(self) -> bool:
        """True if the sampling or the bundling uses the simulated clients' sizes."""
        return self.draw.needs_sizes or (self.bundles and self.population <= MAX_LISTED_CLIENTS)

    @property
    def model_place(self) -> Place:
        """The placement of initialization and validation."""
        return Place(role=WORKER if self.on_workers else AGGREGATOR)

    @property
    def combine_place(self) -> Place:
        return Place(role=WORKER if self.combines_on_workers or self.combines_on_device else AGGREGATOR)

    @property
    def compressed(self) -> Mapping[str, Json]:
        """The work parameters for compression, if any."""
        return {} if self.compression is None else {"compression": self.compression}

    @property
    def kept_on_worker(self) -> Mapping[str, Json]:
        """The work parameters of an update that stays on its worker, if any."""
        return {"keep": True} if self.keeps_updates else {}

    @property
    def kept_on_clients(self) -> Mapping[str, Json]:
        """The work parameters for personal tensors and client state, if any."""
        return {name: value for name in ("personal", "client_state") if (value := getattr(self, name))}

    @property
    def simulated(self) -> bool:
        return self.partition is not None

    @property
    def noisy(self) -> bool:
        """True if clients add privacy noise, which cannot be reproduced."""
        return bool(self.local.get("privacy"))

    def is_irreplaceable(self, kind: str) -> bool:
        """Return True if the outputs of this operation cannot be recomputed."""
        if kind == "local_update":
            return not self.simulated or (self.noisy and bool(self.control))
        return kind == "combine" and (self.privacy is not None or self.noisy)


class ClientUpdate(Struct):
    """A received client update.

    Attributes:
        base: The weights that the client started from, of version `version`.
        state: The client's state after the update, or NONE.
        before: The client's state before the update, or NONE.
        shared: Name of the "combine" input that holds this update together with others; "" if it has its own.
    """

    work_id: int
    client: str
    version: int
    update: Ref
    base: Ref
    metrics: dict[str, float]
    state: Ref = NONE
    before: Ref = NONE
    shared: str = ""

    @property
    def weight(self) -> float:
        """The aggregation weight, usually the number of samples."""
        return self.metrics["weight"]

    @property
    def reach(self) -> float:
        """The effective step length relative to other clients. For optimizers other than SGD, the number of steps."""
        return self.metrics.get("reach", self.metrics.get("steps", 1.0))

    def refs(self) -> Iterable[Ref]:
        return (self.update, self.base, self.state, self.before)


def counts_against_run(failure: Failure, settings: FederationSettings) -> bool:
    """Return True if this failure counts toward ending the run. A site's disconnect does not."""
    return failure.cause not in ((Cause.PREEMPTED, Cause.UNFIT) if settings.simulated else RECOVERABLE_CAUSES)


def require_usable_client(left_out: ExcludedClients, unusable: int, settings: FederationSettings) -> None:
    """Raise RunFailed if every simulated client is unusable."""
    if unusable >= settings.population:
        client, reason = next(iter(left_out.reasons.items()))
        raise RunFailed(
            f"none of the {settings.population:,} clients can take part. Check their data. For example, client "
            f"{client}: {reason}"
        )


def _decay_optimizer(settings: FederationSettings, version: int) -> Mapping[str, Any]:
    return {**settings.optimizer, "lr": settings.optimizer["lr"] * settings.decay**version}


def _encode_round(settings: FederationSettings, version: int) -> Mapping[str, Json]:
    return {
        **({"holdout": True} if settings.client_evaluation and settings.simulated else {}),
        "round": version + 1,
        **({"scheduled": {"schedule": settings.schedule, "count": version}} if settings.schedule else {}),
    }


def build_group_params(settings: FederationSettings, clients: Sequence[str], version: int) -> Mapping[str, Json]:
    """Build the parameters of "local_updates", except `first_id`."""
    return {
        **settings.local,
        "clients": [int(client) for client in clients],
        "partition": settings.partition,
        "optimizer": _decay_optimizer(settings, version),
        "summed": ("equal" if settings.equal_weights else "weighted") if settings.summed else "",
        **settings.encode_progress(version),
        **_encode_round(settings, version),
    }


def build_local_params(settings: FederationSettings, client: str, version: int) -> Mapping[str, Json]:
    """Build the parameters of "local_update" for a client that starts from `version`, counted from 0."""
    simulated = {"number": int(client), "partition": settings.partition} if settings.simulated else None
    return {
        **settings.local,
        "client": client,
        "simulated": simulated,
        "optimizer": _decay_optimizer(settings, version),
        "control": settings.control,
        STOP_AFTER: None,
        **settings.encode_progress(version),
        **settings.compressed,
        **settings.kept_on_clients,
        **settings.encode_own_training(client),
        **({"attack": settings.attack} if client in settings.malicious else {}),
        **_encode_round(settings, version),
    }


def build_combine_inputs(updates: Sequence[ClientUpdate], weights: Ref, server: Ref) -> Mapping[str, Ref]:
    """Build the inputs of "combine"."""
    inputs = {"weights": weights, "server": server}
    for update in updates:
        inputs[update.shared or f"update.{update.work_id}"] = update.update
        inputs[f"base.{update.work_id}"] = update.base if update.base != weights else NONE
        inputs[f"client.{update.work_id}"] = update.state
        inputs[f"before.{update.work_id}"] = update.before
    return {name: ref for name, ref in inputs.items() if ref}


def build_combine_params(
    settings: FederationSettings,
    sent: Sequence[ClientUpdate],
    version: int,
    weights: Sequence[float] = (),
    scale: float = 1.0,
) -> Mapping[str, Json]:
    """Build the parameters of "combine", which produces version + 1. `weights` replace the updates' own.

    A reported update norm is trusted only from a simulated client without compression or noise.
    """
    trusted = settings.simulated and settings.compression is None and not settings.noisy
    updates: Sequence[Json] = [
        {
            "id": update.work_id,
            "client": update.client,
            "samples": update.metrics["samples"],
            "weight": weights[number] if weights else update.weight,
            "staleness": version - update.version,
            "reach": update.reach,
            "norm": update.metrics.get("update_norm") if trusted else None,
        }
        for number, update in enumerate(sent)
    ]
    return {
        "updates": updates,
        "rule": settings.rule,
        "population": settings.population,
        "proxy": settings.proxy,
        "optimizer": settings.server_optimizer,
        "privacy": None if settings.privacy is None else {**settings.privacy, "expected": settings.rounds.sampled},
        **({"scale": scale} if scale != 1 else {}),
        **({ON_DEVICE: True} if settings.combines_on_device else {}),
        "round": version + 1,
        **({"split_state": True} if settings.control else {}),
        **settings.encode_progress(version),
        **settings.compressed,
    }


def summarize_round(version: int, updates: Sequence[ClientUpdate], combined: Mapping[str, float]) -> dict[str, float]:
    """Return the metrics of a version, counted from 1: the distribution of client losses, and the rule's metrics.

    `loss` is the weighted mean of the client losses, and `loss_sd` their unweighted standard deviation. `own_<name>` is
    the weighted mean for personalized models. Both also get quantiles; see `compute_client_quantiles`.
    """
    custom = {name for update in updates for name in update.metrics if name.startswith(PERSONAL_PREFIX)}
    return {
        "round": float(version),
        **_summarize_losses(updates),
        **_summarize_fit_metrics(updates),
        **_summarize_clipping(updates),
        **{metric: value for name in sorted(custom) for metric, value in _summarize_personal(name, updates).items()},
        **{name: metric for name, metric in combined.items() if name not in NOT_SHOWN},
    }


def _summarize_losses(updates: Sequence[ClientUpdate]) -> Mapping[str, float]:
    """Return the distribution of the losses. A client that trains itself need not report one."""
    pairs = _collect_weighted(updates, "loss") or _collect_weighted(updates, f"{METRIC}loss")
    if not (losses := [loss for loss, _ in pairs]):
        return {}
    mean = sum(losses) / len(losses)
    return {
        "loss": weighted_mean(pairs),
        "loss_sd": hypot(*(loss - mean for loss in losses)) / sqrt(len(losses)),
        "loss_min": min(losses),
        "loss_max": max(losses),
        **compute_client_quantiles("loss", losses),
    }


def _summarize_fit_metrics(updates: Sequence[ClientUpdate]) -> Mapping[str, float]:
    """Return `fit_<name>`, the weighted mean of each metric of `Task.fit_client` that half of the clients report."""
    counts = Counter(name for update in updates for name in update.metrics if name.startswith(METRIC))
    common = sorted(name for name, count in counts.items() if 2 * count >= len(updates))[:MAX_NAMES]
    return {f"fit_{name.removeprefix(METRIC)}": weighted_mean(_collect_weighted(updates, name)) for name in common}


def _collect_weighted(updates: Sequence[ClientUpdate], name: str) -> list[tuple[float, float]]:
    return [(update.metrics[name], update.weight) for update in updates if name in update.metrics]


def _summarize_clipping(updates: Sequence[ClientUpdate]) -> Mapping[str, float]:
    """Return the fraction of clipped gradients over all clients' samples."""
    clipped = [(update.metrics[CLIPPED], update.weight) for update in updates if CLIPPED in update.metrics]
    return {CLIPPED: weighted_mean(clipped)} if clipped else {}


def _summarize_personal(name: str, updates: Sequence[ClientUpdate]) -> Mapping[str, float]:
    """Return the mean and quantiles of a personalized metric over the clients that report it."""
    reporting = [update for update in updates if name in update.metrics]
    values = [update.metrics[name] for update in reporting]
    return {
        name: weighted_mean(zip(values, (update.weight for update in reporting), strict=True)),
        **compute_client_quantiles(name, values),
    }


def compute_gradient_signals(updates: Sequence[ClientUpdate], combined: Mapping[str, float]) -> Mapping[str, float]:
    """Return quorum signals that treat each update as a mean gradient times its effective step length.

    So gᵢ = Δᵢ / reach, and the step along their mean has the learning rate `reach`. The result is empty if that length
    is negligible, or unknown because clients do not use SGD, or if a site withholds its loss.
    """
    reach = sum(update.metrics.get("reach", -inf) for update in updates) / len(updates)
    if reach < MIN_STEP_LENGTH or any(WITHHELD in update.metrics for update in updates):
        return {}
    return {
        "loss": weighted_mean((update.metrics["first_loss"], update.weight) for update in updates),
        "k": float(len(updates)),
        "sum_norm2": combined["sum_norm2"] / reach**2,
        "norm2": combined["mean_norm2"] / reach**2,
        "learning_rate": reach,
    }


def compute_client_quantiles(name: str, values: Sequence[float]) -> dict[str, float]:
    """Return `<name>_q10`, `_q50` and `_q90`, and `_worst`, the mean of the worst 10% of clients.

    `values` has one finite value per client; with fewer than ten the result is empty. `_worst` is omitted if the name
    does not imply whether higher is better.
    """
    if len(values) < DECILES:
        return {}
    cuts = quantiles(values, n=DECILES, method="inclusive")
    return {f"{name}_q{10 * decile}": cuts[decile - 1] for decile in (1, 5, 9)} | average_worst(name, values)


def average_worst(name: str, values: Sequence[float]) -> dict[str, float]:
    """Return `<name>_worst`, the mean of the worst tenth or the worst one, if the name implies what is better."""
    if (better := infer_direction(name)) is None:
        return {}
    worst = sorted(values, reverse=better == "min")[: len(values) // DECILES or 1]
    return {f"{name}_worst": sum(worst) / len(worst)}
