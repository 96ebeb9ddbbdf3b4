"""The section `federate`: training over clients whose data stays where it is."""

from __future__ import annotations

from math import ceil
from typing import Annotated, Literal, TypeAlias

from pydantic import Field, WithJsonSchema

from orchestrator.spec.common import DROP_LAST, START, EveryRounds, OneOf, Optimizer, Section, VerbSection, Workers
from orchestrator.spec.compression import Compression
from orchestrator.spec.declared import one_of
from orchestrator.spec.quorum import Quorum
from orchestrator.strategies.secure_federation import FEWEST_SITES
from trainers.aggregation import RULES, Rule
from trainers.training.accounting import sampled

Sites: TypeAlias = Annotated[Literal["sites"], WithJsonSchema({"enum": ["sites"]})]


LEARNING = " and ".join(name for name, rule in RULES.items() if rule.uses_proxy)
BUFFERED = " and ".join(name for name, rule in RULES.items() if rule.is_buffered)


BY = Field(default="", max_length=1000, description="column to partition by instead of the labels")


class IidOptions(Section):
    """All clients have the same distribution, and as many samples as each other, or one more."""

    minimum: int = Field(default=1, ge=1, le=1_000_000_000, description="minimum samples per client")


class DirichletOptions(Section):
    """Of each class the clients get shares drawn from a Dirichlet distribution."""

    alpha: float = Field(
        default=0.5,
        gt=0,
        le=1e6,
        description="Dirichlet concentration; 0.1 gives each client one or two classes, 100 is nearly IID",
    )
    minimum: int = Field(default=10, ge=1, le=1_000_000_000, description="minimum samples per client")
    by: str = BY


class ShardsOptions(Section):
    """Samples in order of their classes, cut into equal pieces, of which every client gets a few."""

    each: int = Field(
        default=2, ge=1, le=1_000_000, description="label-sorted shards per client; 2 gives about two classes"
    )
    minimum: int = Field(default=1, ge=1, le=1_000_000_000, description="minimum samples per client")
    by: str = BY


class QuantityOptions(Section):
    """The same distribution, but some clients have much and others little."""

    alpha: float = Field(
        default=0.5,
        gt=0,
        le=1e6,
        description="Dirichlet concentration; 0.1 gives a few clients nearly all samples, 100 nearly equal amounts",
    )
    minimum: int = Field(default=1, ge=1, le=1_000_000_000, description="minimum samples per client")


class DrawnOptions(Section):
    """Each client draws samples of its own, which others may have too: for any number of clients."""

    samples: int = Field(default=100, ge=1, le=1_000_000_000, description="samples per client")
    alpha: float | None = Field(
        default=None, gt=0, le=1e6, description="Dirichlet concentration of each client's labels; null: IID"
    )
    by: str = BY


class NaturalOptions(Section):
    """Each client has what the data set says is its own."""


class Partition(OneOf):
    """How simulated clients divide the training data."""

    iid: IidOptions | None = None
    dirichlet: DirichletOptions | None = None
    shards: ShardsOptions | None = None
    quantity: QuantityOptions | None = None
    drawn: DrawnOptions | None = None
    natural: NaturalOptions | None = None

    @property
    def needed(self) -> int:
        """Samples of each client at least, that no other may have."""
        return 0 if self.drawn else 1 if self.natural else self.options.minimum

    @property
    def by_classes(self) -> bool:
        """Whether samples have to be told apart."""
        return bool(self.dirichlet or self.shards or (self.drawn and self.drawn.alpha is not None))


class Told(Section):
    """The noise in sums of what was made no longer than clip_norm, and how much it hides."""

    delta: float = Field(default=1e-5, gt=0, lt=1, description="delta of (epsilon, delta) differential privacy")
    noise_multiplier: float = Field(
        default=1.0, ge=0, le=1e6, description="standard deviation of the noise, as a multiple of clip_norm"
    )
    epsilon: float | None = Field(default=None, gt=0, le=1e6, description="privacy budget; null: no limit")


class Before(Section):
    """Steps that were taken with the same samples."""

    part: float = Field(gt=0, le=1, description="probability that a sample is in a step")
    times: int = Field(ge=1, le=1_000_000_000_000, description="number of steps")
    noise_multiplier: float = Field(ge=0, le=1e6, description="noise multiplier of each step")


class SamplePrivacy(Told):
    """Differential privacy of single samples: a client's update tells nearly the same without any one of them."""

    clip_norm: float = Field(default=1.0, gt=0, le=1e30, description="clipping norm for per-sample gradients")
    before: list[Before] = Field(
        default=[],
        description="earlier private training on the same samples; by default taken from the runs behind `start`",
    )


class Local(Section):
    """What a client does with its own samples in a round."""

    epochs: int = Field(default=1, ge=1, le=1_000_000_000, description="local epochs per round")
    batch_size: int = Field(default=64, ge=1, le=1_000_000_000, description="samples per step")
    drop_last: bool = DROP_LAST
    optimizer: Optimizer = Field(
        default=Optimizer.model_validate({"name": "sgd", "lr": 0.05, "momentum": 0.9}),
        description="client optimizer and its options; its state is reset every round",
    )
    proximal: float = Field(default=0.0, ge=0, le=1e6, description="weight of FedProx's proximal term (mu)")
    decay: float = Field(default=1.0, gt=0, le=1, description="factor applied to the learning rate after each round")
    privacy: SamplePrivacy | None = Field(
        default=None,
        description="sample-level differential privacy (DP-SGD); null: off",
    )


@one_of(RULES)
class Aggregation(OneOf):
    """The rule that makes one model of the clients' models."""

    @property
    def rule(self) -> type[Rule]:
        return RULES[self.name]


Round: TypeAlias = Annotated[int, Field(ge=0, le=1_000_000_000)]


class Draw(Section):
    """Which of the simulated clients are asked in a round."""

    by: Literal["chance", "samples"] = Field(
        default="chance",
        description="chance: sample clients uniformly; samples: in proportion to their data, with equally weighted "
        "updates",
    )
    day: list[Annotated[float, Field(gt=0, le=1)]] = Field(
        default=[], max_length=10_000, description="fraction of clients available in each round, repeating"
    )
    trace: dict[str, list[Annotated[list[Round], Field(min_length=2, max_length=2)]]] = Field(
        default={},
        description="ranges of rounds in which a client is available, by client; unlisted clients always are",
    )
    dropout: float = Field(default=0.0, ge=0, lt=1, description="probability that a sampled client never answers")
    speeds: list[Annotated[float, Field(gt=0, le=1e6)]] = Field(
        default=[],
        max_length=10_000,
        description="relative client speeds, repeating; with over_sample the slowest are excluded",
    )


class Privacy(Told):
    """Differential privacy of clients: the model tells nearly the same, whether any one of them took part or not."""

    clip_norm: float = Field(default=1.0, gt=0, le=1e30, description="clipping norm for client updates")
    quantile: float | None = Field(
        default=None, gt=0, lt=1, description="adapt clip_norm to this quantile of the update norms; null: fixed"
    )


class Proxy(Section):
    """A few labelled samples that the server holds itself, all classes alike."""

    samples: int = Field(default=200, ge=1, le=1_000_000_000, description="maximum size of the proxy set")
    split: Literal["train", "validation", "test"] = Field(
        default="validation",
        description="split to sample from; only validation is allowed, because the others would leak",
    )


class Federate(VerbSection):
    """Training over clients whose data stays where it is."""

    workers: Workers = Field(
        description="number of processes that train simulated clients, or number of expected sites"
    )
    clients: Annotated[int, Field(ge=1, le=1_000_000)] | Sites = Field(
        default=20, description="number of simulated clients, or sites for real ones"
    )
    clients_per_round: int | None = Field(
        default=None,
        ge=1,
        le=1_000_000,
        description=f"clients sampled per round; null: all. With {BUFFERED}: concurrent clients; null: one per worker",
    )
    over_sample: float = Field(
        default=1.0, ge=1, le=10_000, description="sample this many times more clients and use the first to answer"
    )
    prefetch: int = Field(
        default=1,
        ge=1,
        le=64,
        description="simulated clients queued per worker; raise it if a client takes only milliseconds",
    )
    together: int = Field(
        default=1,
        ge=1,
        le=100_000,
        description="simulated clients that a worker trains at once, vectorized for small models",
    )
    rounds: int = Field(default=20, ge=1, le=1_000_000_000, description="number of global model updates")
    draw: Draw = Field(default=Draw(), description="sampling and availability of simulated clients")
    quorum: Quorum = Field(
        default=Quorum.model_validate("full"),
        description="how many client updates to wait for; full: clients_per_round",
    )
    deadline_s: float | None = Field(
        default=None,
        gt=0,
        le=1e9,
        description="seconds after which a round closes with the updates it has; null: no deadline",
    )
    at_least: int = Field(
        default=1, ge=1, le=1_000_000, description="minimum number of updates for the deadline to close a round"
    )
    partition: Partition = Field(
        default=Partition.model_validate("iid"), description="how the training data is split among simulated clients"
    )
    local: Local = Field(default=Local(), description="local training of each client")
    aggregation: Aggregation = Field(
        default=Aggregation.model_validate("fedlaw"), description="rule that combines the clients' models"
    )
    secure_aggregation: bool = Field(
        default=False, description="mask site updates so that the server sees only their sum"
    )
    personal: list[Annotated[str, Field(min_length=1)]] = Field(
        default=[],
        max_length=1000,
        description="name patterns of parameters that each client keeps for itself: ['head.*']",
    )
    privacy: Privacy | None = Field(
        default=None,
        description="client-level differential privacy; null: off",
    )
    server_optimizer: Optimizer | None = Field(
        default=None,
        description="optimizer applied to the aggregated update (FedAvgM, FedAdam); null: apply the update unchanged",
    )
    compression: Compression | None = Field(default=None, description="codec for client updates; null: uncompressed")
    proxy: Proxy = Field(default=Proxy(), description=f"the server's own labeled samples, for {LEARNING}")
    start: str | None = START
    evaluate_every: EveryRounds = Field(
        default=EveryRounds(rounds=1),
        description="validation interval, {rounds: N}; the final model is always evaluated",
    )

    @property
    def real(self) -> bool:
        """Whether clients are sites, with data of their own."""
        return self.clients == "sites"

    @property
    def slots(self) -> int:
        return self.prefetch

    @property
    def least_workers(self) -> int:
        """With fewer the run pauses, and with fewer than a secure sum needs, too."""
        return max(super().least_workers, FEWEST_SITES if self.secure_aggregation else 1)

    @property
    def population(self) -> int:
        """Clients in all."""
        return self.most_workers if isinstance(self.clients, str) else self.clients

    @property
    def needed(self) -> int:
        """Updates that make new weights."""
        if self.aggregation.rule.is_buffered:
            buffer: int = self.aggregation.options.buffer
            return buffer
        return self.clients_per_round or self.population

    @property
    def part(self) -> float:
        """Of all clients, that a round asks."""
        return min(1.0, self.asked / self.population)

    def steps(self, samples: int) -> tuple[float, int]:
        """Of a client with so many samples that is asked in every round: the part of them that is in a step, and the
        steps."""
        return sampled(samples, self.local.batch_size, self.rounds * self.local.epochs)

    def each(self, samples: int) -> int:
        """Samples of a simulated client, in the mean, where there are so many to train on."""
        return self.partition.drawn.samples if self.partition.drawn else samples // self.population

    @property
    def asked(self) -> int:
        """Clients asked in a round; out at a time, where there are none."""
        if self.aggregation.rule.is_buffered:
            return self.clients_per_round or min(self.most_workers, self.population)
        return ceil(self.needed * self.over_sample - 1e-9)
