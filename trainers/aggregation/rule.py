"""What a rule of aggregation is: from the results of a cohort of clients to the next weights."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, NamedTuple, Protocol, TypeAlias

from msgspec import Meta, Struct

if TYPE_CHECKING:
    from torch import Tensor

    from trainers.numbers.tensors import Tensors
    from trainers.training.local_training import Plan
    from trainers.training.proxy import Judgement

NOTHING: Tensors = {}

ProxyEpochs: TypeAlias = Annotated[
    int, Meta(ge=0, le=1_000_000_000, description="epochs on the proxy set; 0 equals fedavg")
]
ProxyBatch: TypeAlias = Annotated[int, Meta(ge=1, le=1_000_000_000, description="proxy samples per step")]


Control: TypeAlias = Literal["", "scaffold", "feddyn"]


class Update(NamedTuple):
    """What one client sent. All values of one model, none to be written to.

    weight: > 0, how much it counts: as a rule the samples that it trained on. base: the weights that it started from,
    `staleness` >= 0 versions old.
    state, state_before: what the client remembers now and remembered then; empty: nothing yet.
    reach: > 0, how far its steps go along a gradient that stays the same, beside those of others.
    """

    work_id: int
    client: str
    weight: float
    weights: Tensors
    base: Tensors
    staleness: int = 0
    state: Tensors = NOTHING
    state_before: Tensors = NOTHING
    reach: float = 1.0


@dataclass(frozen=True, slots=True)
class Cohort:
    """weights: the newest. updates: one or more, all finite, in order of work id. population: clients in all, >= 1.

    state: what the rule put out with these weights; empty at first.
    """

    weights: Tensors
    updates: Sequence[Update]
    population: int
    state: Tensors = field(default_factory=dict)


class Combined(NamedTuple):
    """The next weights, and what the rule wants to see again next time."""

    weights: Tensors
    state: Tensors
    metrics: Mapping[str, float]


class Served(Protocol):
    """The server's proxy data, for rules that learn; see `trainers.training.proxy.Proxy`."""

    def loss_and_gradient(self, weights: Tensors, batch: Any) -> tuple[float, Tensor]: ...
    def judge(self, weights: Tensors) -> Judgement: ...
    def batches(self, batch_size: int, epochs: int) -> Iterator[Any]: ...
    def trained(self, weights: Tensors, batch_size: int, plan: Plan) -> Tensors: ...


class Rule(Struct, frozen=True, forbid_unknown_fields=True):
    """What every rule derives from. Its options are its fields, annotated with their `Meta`.

    of_mean: of the updates it needs their weighted mean and no more. uses_proxy: the server needs labelled samples.
    control: what clients keep between rounds against their drift, see `kinds.local_update`; "": nothing. is_buffered:
    updates are taken as they come, without rounds; so many as the rule's option `buffer` says make new weights, but
    those that are more than its `max_staleness` versions old.
    """

    of_mean: ClassVar[bool] = False
    uses_proxy: ClassVar[bool] = False
    control: ClassVar[Control] = ""
    is_buffered: ClassVar[bool] = False

    def combine(self, cohort: Cohort, proxy: Served) -> Combined:
        """Pure: equal cohorts and proxies give equal bits, and nothing that is handed in is modified."""
        raise NotImplementedError
