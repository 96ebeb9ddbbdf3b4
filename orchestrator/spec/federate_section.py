"""The `federate` section: federated learning."""

from __future__ import annotations

from math import ceil
from operator import not_
from typing import Annotated, Any, Literal, TypeAlias

from pydantic import BeforeValidator, Field, ValidationInfo, WithJsonSchema, field_validator
from pydantic.json_schema import SkipJsonSchema

from ripieno.orchestrator.engine.core.quorum_config_requirements import MIN_SITES
from ripieno.orchestrator.spec.aggregation_options import Aggregation, RuleTraits
from ripieno.orchestrator.spec.gradient_compression import Compression
from ripieno.orchestrator.spec.performance_options import read_switch
from ripieno.orchestrator.spec.quorum_options import Quorum
from ripieno.orchestrator.spec.schema_generation import TrainSection
from ripieno.orchestrator.spec.shared_sections import (
    START,
    EveryRounds,
    OneOf,
    Optimizer,
    Section,
    VerbSection,
    Workers,
)
from ripieno.orchestrator.spec.train_section import Best, Schedule
from ripieno.trainers.aggregation import RULES
from ripieno.trainers.training.privacy_accounting import compute_sampling

Sites: TypeAlias = Annotated[Literal["sites"], WithJsonSchema({"enum": ["sites"]})]
Auto: TypeAlias = Annotated[Literal["auto"], WithJsonSchema({"enum": ["auto"]})]


PROXY_RULES = ", ".join(name for name, rule in RULES.items() if rule.uses_proxy)
BUFFERED_RULES = " and ".join(name for name, rule in RULES.items() if rule.is_buffered)


BY = Field(
    default="",
    max_length=1000,
    description="name of the dataset column whose values decide how samples are split among clients. Default: the "
    "class labels",
)


class IidOptions(Section):
    """IID clients of equal size, up to one sample."""

    minimum: int = Field(default=1, ge=1, le=1_000_000_000, description="minimum samples per client")


class DirichletOptions(Section):
    """Non-IID clients: each class is split among them in Dirichlet-distributed proportions."""

    alpha: float = Field(
        default=0.5,
        gt=0,
        le=1e6,
        description="concentration of the Dirichlet distribution of classes. For example, 0.1 gives each client one "
        "or two classes, and 100 gives a nearly IID split",
    )
    minimum: int = Field(default=10, ge=1, le=1_000_000_000, description="minimum samples per client")
    by: str = BY


class ShardsOptions(Section):
    """Non-IID clients: samples are sorted by label and cut into equal shards, and each client gets a few."""

    each: int = Field(
        default=2,
        ge=1,
        le=1_000_000,
        description="number of shards that each client gets after the data is sorted by label. For example, 2 gives "
        "each client about two classes",
    )
    minimum: int = Field(default=1, ge=1, le=1_000_000_000, description="minimum samples per client")
    by: str = BY


class QuantityOptions(Section):
    """Clients with the same label distribution but unequal amounts of data."""

    alpha: float = Field(
        default=0.5,
        gt=0,
        le=1e6,
        description="concentration of the Dirichlet distribution of client sizes. For example, 0.1 gives nearly all "
        "samples to a few clients, and 100 gives nearly equal sizes",
    )
    minimum: int = Field(default=1, ge=1, le=1_000_000_000, description="minimum samples per client")


class DrawnOptions(Section):
    """Each client samples its data independently, so clients may overlap. Scales to any number of clients."""

    samples: int = Field(default=100, ge=1, le=1_000_000_000, description="samples per client")
    alpha: float | None = Field(
        default=None,
        gt=0,
        le=1e6,
        description="Dirichlet concentration from which each client's class proportions are drawn. Smaller values "
        "give each client fewer classes. Default: samples are drawn IID",
    )
    by: str = BY


class NaturalOptions(Section):
    """The dataset's own assignment of samples to clients."""

    by: str = Field(
        default="",
        max_length=1000,
        description="name of the dataset column that holds each sample's client. Results then show the clients' names. "
        "Default: the dataset's `clients` or `client_of`, and clients are shown by number",
    )
    names: list[str] = Field(
        default=[],
        max_length=10_000,
        description="the clients' names in sorted order, which must be those in the data. Default: read from the "
        "column `by` when the run is checked",
    )


class Partition(OneOf):
    """The split of the training data among simulated clients."""

    iid: IidOptions | None = None
    dirichlet: DirichletOptions | None = None
    shards: ShardsOptions | None = None
    quantity: QuantityOptions | None = None
    drawn: DrawnOptions | None = None
    natural: NaturalOptions | None = None

    @property
    def min_samples(self) -> int:
        """Minimum number of samples that each client needs exclusively."""
        return 0 if self.drawn else 1 if self.natural else self.options.minimum

    @property
    def needs_labels(self) -> bool:
        """True if the partition needs the samples' labels."""
        return bool(self.dirichlet or self.shards or (self.drawn and self.drawn.alpha is not None))


class GaussianMechanism(Section):
    """Noise level and privacy budget of the Gaussian mechanism."""

    delta: float = Field(default=1e-5, gt=0, lt=1, description="delta of (epsilon, delta) differential privacy")
    noise_multiplier: float = Field(
        default=1.0,
        ge=0,
        le=1e6,
        description="standard deviation of the Gaussian noise added for differential privacy, as a multiple of "
        "clip_norm",
    )
    epsilon: float | None = Field(
        default=None,
        gt=0,
        le=1e6,
        description="privacy budget: the epsilon of differential privacy that training may spend. Default: no limit",
    )


class PriorSteps(Section):
    """Earlier private training steps on the same samples."""

    part: float = Field(
        gt=0,
        le=1,
        description="sampling rate of the earlier training: the probability that a sample was in a step's batch",
    )
    times: int = Field(ge=1, le=1_000_000_000_000, description="number of steps")
    noise_multiplier: float = Field(ge=0, le=1e6, description="DP-SGD noise multiplier of the earlier training steps")


class SamplePrivacy(GaussianMechanism):
    """Sample-level differential privacy (DP-SGD)."""

    clip_norm: float = Field(default=1.0, gt=0, le=1e30, description="clipping norm for per-sample gradients")
    before: list[PriorSteps] = Field(
        default=[],
        description="list of earlier DP-SGD trainings on the same samples. They count toward this run's privacy "
        "budget, `epsilon`. Default: the runs that produced the model in federate.start",
    )


class Local(TrainSection):  # type: ignore[misc]
    """Local training of a client in one round."""

    epochs: int = Field(default=1, ge=1, le=1_000_000_000, description="local epochs per round")
    steps: int | None = Field(
        default=None,
        ge=1,
        le=1_000_000_000,
        description="local optimizer steps per round, the same for every client. Default: federate.local.epochs",
    )
    rebatch: bool | None = Field(
        default=None,
        description="whether samples are grouped by length. Default: where that is exact and faster",
    )
    optimizer: Optimizer = Field(
        default=Optimizer.model_validate({"name": "sgd", "lr": 0.05, "momentum": 0.9}),
        description="optimizer that each client trains with, and its options. The optimizer's state is reset in "
        "every round",
    )
    learning_rate_schedule: Schedule | None = Field(
        default=None,
        description="scheduler of the clients' learning rate, which steps after each round. Default: a constant rate",
    )
    proximal: float = Field(default=0.0, ge=0, le=1e6, description="weight of FedProx's proximal term (mu)")
    decay: float = Field(
        default=1.0, gt=0, le=1, description="factor by which the clients' learning rate is multiplied after each round"
    )
    privacy: SamplePrivacy | None = Field(
        default=None,
        description="sample-level differential privacy (DP-SGD). Default: off",
    )


class ReplacedRule(Section):
    """The rule of a stored run, in whose place `federate.aggregation` now stands. Only a migration sets it.

    Attributes:
        label: Its name in results. It is empty if only some trials of a search have such a rule.
        stored: The stored value of `federate.aggregation`, from which those trials are configured.
    """

    label: str
    stored: Any


Round: TypeAlias = Annotated[int, Field(ge=0, le=1_000_000_000)]


class Draw(Section):
    """Sampling and availability of simulated clients."""

    by: Literal["chance", "samples"] = Field(
        default="chance",
        description="how clients are sampled. `chance` samples them uniformly. `samples` samples them in proportion to "
        "their dataset size, which converges faster if the sizes differ much. Both optimize the same objective",
    )
    day: list[Annotated[float, Field(gt=0, le=1)]] = Field(
        default=[],
        max_length=10_000,
        description="fraction of the clients available in each round, as a list that repeats. For example, [1.0, 0.2] "
        "makes only 20% available in every second round",
    )
    trace: dict[str, list[Annotated[list[Round], Field(min_length=2, max_length=2)]]] = Field(
        default={},
        description="rounds in which each client is available, as [first, last] ranges by client index. For example, "
        "{'0': [[1, 10]]} makes client 0 available only in rounds 1 to 10. Clients that are not listed are always "
        "available",
    )
    dropout: float = Field(default=0.0, ge=0, lt=1, description="probability that a sampled client never answers")
    speeds: list[Annotated[float, Field(gt=0, le=1e6)]] = Field(
        default=[],
        max_length=10_000,
        description="relative speeds of the simulated clients. For example, [1, 0.5] makes every second client half "
        "as fast. When federate.over_sample is above 1, the slowest sampled clients are left out of the round",
    )


class Privacy(GaussianMechanism):
    """Client-level differential privacy."""

    clip_norm: float = Field(default=1.0, gt=0, le=1e30, description="clipping norm for client updates")
    quantile: float | None = Field(
        default=None,
        gt=0,
        lt=1,
        description="if set, clip_norm is adjusted during training to follow this quantile of the norms of client "
        "updates. Default: clip_norm stays fixed",
    )


class Proxy(Section):
    """A small labeled dataset that the server holds."""

    samples: int = Field(
        default=200,
        ge=1,
        le=1_000_000_000,
        description="maximum size of the proxy set, a small labeled dataset that the server holds for aggregating "
        "client updates. It takes at most half of the validation split, and no metric counts its samples",
    )
    split: Literal["train", "validation", "test"] = Field(
        default="validation",
        description="data split that the server's own samples come from. Only validation is allowed, because train "
        "would expose client data and test would bias the final metrics",
    )
    balanced: bool = Field(
        default=False,
        description="if true, all classes count equally in the server's own samples, as they always do for "
        "fedlaw. If false, each class counts by its share of the validation split",
    )


class EvaluateClients(Section):
    """Federated evaluation: clients score the global model on their own held-out data and return only metrics."""

    every: EveryRounds | None = Field(
        default=None, description="how often to evaluate, written as {rounds: N}. Default: only the final model"
    )
    clients: int = Field(
        default=1000,
        ge=1,
        le=100_000,
        description="maximum number of clients that evaluate the model on their own data",
    )
    split: Literal["validation", "test"] = Field(
        default="validation",
        description="data split on which each real client (site) evaluates the model. A simulated client instead "
        "evaluates on 10% of its samples, which are held out from training",
    )


def _read_true(value: object) -> object:
    """Read `true` as a section with its defaults."""
    return {} if value is True else value


class Federate(VerbSection):
    """Federated learning over simulated clients or real sites."""

    workers: Workers = Field(
        description="number of worker processes that train the simulated clients. With real clients (`clients: "
        "sites`), set it to the number of clients expected to connect"
    )
    clients: Annotated[int, Field(ge=1, le=1_000_000)] | Sites = Field(
        default=20,
        description="number of simulated clients. Write `sites` instead to use real clients on their own machines. "
        "With the partition `natural`, the default is the number of clients in the data",
    )
    clients_per_round: int | None = Field(
        default=None,
        ge=1,
        le=1_000_000,
        description="number of clients sampled in each round. Default: all clients. With asynchronous aggregation "
        f"({BUFFERED_RULES}), it is the number of clients that train at once, by default one per worker",
    )
    over_sample: float = Field(
        default=1.0,
        ge=1,
        le=10_000,
        description="factor for sampling more clients than federate.clients_per_round, so that a round need not wait "
        "for the slowest. For example, 1.3 samples 30% extra clients. The round uses the clients that answer first",
    )
    prefetch: int = Field(
        default=1,
        ge=1,
        le=64,
        description="number of simulated clients queued on each worker. Raise it to keep workers busy if a client "
        "trains in only milliseconds",
    )
    together: Annotated[int, Field(ge=1, le=100_000)] | Auto = Field(
        default="auto",
        description="number of simulated clients in one work item, trained with torch.vmap where possible. Values "
        "above 1 speed up small models. `auto` groups clients without vmap, where that is faster",
    )
    rounds: int = Field(
        default=20,
        ge=1,
        le=1_000_000_000,
        description="number of federated rounds. Each round updates the global model once",
    )
    draw: Draw = Field(default=Draw(), description="sampling and availability of simulated clients")
    weighting: Literal["samples", "equal", "cohort"] | None = Field(
        default=None,
        description="the objective. With `samples` each sample counts the same, and with `equal` each client. `cohort` "
        "averages by size within each round only, as the FedAvg paper does. Default: samples, unless the aggregation "
        "rule ignores sizes",
    )
    quorum: Quorum = Field(
        default=Quorum.model_validate("full"),
        description="rule for how many client updates each round waits for. `full` waits for "
        "federate.clients_per_round updates",
    )
    wait_for_retries: bool = Field(
        default=True,
        description="if true, a round waits for a client whose previous update missed the quorum, up to "
        "federate.deadline_s. Otherwise a large or slow client may never be counted",
    )
    deadline_s: float | None = Field(
        default=None,
        gt=0,
        le=1e9,
        description="seconds after which a round stops waiting and uses the client updates that have arrived. "
        "Default: no deadline",
    )
    at_least: int = Field(
        default=1,
        ge=1,
        le=1_000_000,
        description="minimum number of client updates that a round waits for, even after federate.deadline_s has "
        "passed",
    )
    partition: Partition = Field(
        default=Partition.model_validate("iid"), description="how the training data is split among simulated clients"
    )
    local: Local = Field(default=Local(), description="local training of each client")
    own_training: bool | None = Field(
        default=None,
        description="if true, Task.fit_client or a Flower app replaces federate.local. Default: true if the task has "
        "that method",
    )
    imported_rules: SkipJsonSchema[dict[str, RuleTraits]] = Field(default={}, exclude_if=not_)  # from the checks
    aggregation: Aggregation = Field(
        default=Aggregation.model_validate("learned_step"),
        description="rule that combines the clients' models: a name, or the import path of your own, as module:Class",
    )
    replaced_rule: SkipJsonSchema[ReplacedRule | None] = Field(default=None, exclude_if=not_)
    secure_aggregation: bool = Field(
        default=False,
        description="if true, real clients (sites) mask their updates, so that the server learns only the sum of all "
        "updates",
    )
    personal: list[Annotated[str, Field(min_length=1)]] = Field(
        default=[],
        max_length=1000,
        description="parameters and buffers that each client keeps for itself and does not share, as name patterns. "
        "For example, ['head.*']",
    )
    client_state: bool = Field(
        default=False, description="keep each client's `ripieno.get_federated_client().state` between its rounds"
    )
    privacy: Privacy | None = Field(
        default=None,
        description="client-level differential privacy. Default: off",
    )
    server_optimizer: Optimizer | None = Field(
        default=None,
        description="optimizer with which the server applies the averaged client update, as in FedAvgM or FedAdam. "
        "Default: the update is applied unchanged",
    )
    compression: Compression | None = Field(
        default=None, description="method for compressing the updates that clients send. Default: uncompressed"
    )
    proxy: Proxy = Field(
        default=Proxy(),
        description=f"a small labeled dataset on the server, used by the aggregation rules {PROXY_RULES}",
    )
    start: str | None = START
    evaluate_every: EveryRounds = Field(
        default=EveryRounds(rounds=1),
        description="how often to evaluate on the validation data, written as {rounds: N}. The final model is always "
        "evaluated",
    )
    keep_best: Annotated[Best | None, BeforeValidator(read_switch)] = Field(
        default=None,
        description="makes the evaluated round with the best validation metric the run's model. Write true, or a "
        "mapping of options. Default: the last round's model",
    )
    evaluate_clients: Annotated[EvaluateClients | Literal[False] | None, BeforeValidator(_read_true)] = Field(
        default=None,
        description="federated evaluation on the clients' own held-out data. Write true, false, or a mapping of "
        "options. Default: off, unless there are `personal` parameters and no privacy",
    )

    @field_validator("aggregation")
    @classmethod
    def _add_traits(cls, aggregation: Aggregation, info: ValidationInfo) -> Aggregation:
        return aggregation.with_traits(info.data.get("imported_rules", {}))

    @property
    def replaced_label(self) -> str:
        """The label of the rule that `aggregation` has replaced, or ""."""
        return self.replaced_rule.label if self.replaced_rule else ""

    @property
    def method(self) -> str:
        """The name of the rule with which the run was started."""
        return self.replaced_label or self.aggregation.name

    @property
    def has_real_sites(self) -> bool:
        """True if the clients are real sites with their own data."""
        return self.clients == "sites"

    @property
    def proxy_samples(self) -> int:
        """The largest size of the proxy set, or 0 if the rule needs none."""
        return self.proxy.samples if self.aggregation.rule.uses_proxy else 0

    @property
    def awaits_client_count(self) -> bool:
        """True until the preflight checks have counted the clients of a natural partition."""
        return self.partition.natural is not None and "clients" not in self.model_fields_set

    @property
    def follows_weights(self) -> bool:
        """True if the aggregation is, or starts from, the weighted mean of the updates."""
        rule = self.aggregation.rule
        return (rule.of_mean or rule.follows_weights) and not (rule.is_buffered or rule.control or self.privacy)

    @property
    def keeps_client_values(self) -> bool:
        """True if each client has tensors that last from round to round."""
        return bool(self.personal or self.client_state or self.compression or self.aggregation.rule.control)

    @property
    def waits_for_all(self) -> bool:
        """True if a round waits for every client that it sampled."""
        return self.quorum.name == "full" and self.deadline_s is None and self.sampled_clients == self.updates_per_round

    @property
    def group_size(self) -> int:
        """The number of clients that may be vectorized."""
        return 1 if self.together == "auto" else self.together

    @property
    def slots(self) -> int:
        return self.prefetch

    @property
    def min_worker_count(self) -> int:
        """Number of workers below which the run pauses; at least what secure aggregation needs."""
        return max(super().min_worker_count, MIN_SITES if self.secure_aggregation else 1)

    @property
    def population(self) -> int:
        """Total number of clients."""
        return self.max_worker_count if isinstance(self.clients, str) else self.clients

    @property
    def updates_per_round(self) -> int:
        """Number of client updates in one global update."""
        if self.aggregation.rule.is_buffered:
            return self.aggregation.get_buffer_option("buffer")
        return self.clients_per_round or self.population

    @property
    def part(self) -> float:
        """Fraction of the clients that a round samples."""
        return min(1.0, self.sampled_clients / self.population)

    def steps(self, samples: int) -> tuple[float, int]:
        """Return the sampling rate and step count of a client with `samples` samples that is in every round."""
        rate, steps = compute_sampling(samples, self.local.batch_size, self.local.epochs)
        return rate, self.rounds * (self.local.steps or steps)

    def count_client_samples(self, samples: int) -> int:
        """Return the mean number of samples per simulated client, for a training set of `samples` samples."""
        return self.partition.drawn.samples if self.partition.drawn else samples // self.population

    @property
    def sampled_clients(self) -> int:
        """Number of clients sampled per round, or training concurrently with a buffered rule."""
        if self.aggregation.rule.is_buffered:
            return self.clients_per_round or min(self.max_worker_count, self.population)
        return ceil(self.updates_per_round * self.over_sample - 1e-9)
