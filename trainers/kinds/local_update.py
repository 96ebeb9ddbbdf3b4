"""A client's part of a federated round: some epochs on its own samples, from the weights that it is given."""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite, sqrt
from typing import Any

import msgspec
import torch
from torch import Tensor

from trainers.aggregation.rule import Control
from trainers.data.partition import Partition
from trainers.errors import AccountantMissing, ClientDiverged, ClientTooSmall
from trainers.kinds.kind import Answer, Json, Outputs
from trainers.models.flat import FlatModel
from trainers.numbers.mean import squared_distance, weighted_sum
from trainers.numbers.tensors import Tensors
from trainers.tasks.split import Split
from trainers.training.context import Context
from trainers.training.local_training import Plan, Trained, effective_steps, train_epochs
from trainers.training.private_training import SamplePrivacy, train_privately
from trainers.training.shuffled import Shuffled
from trainers.weights.layout import PARAMETERS, moving
from trainers.weights.personal import parted

CLIPPED = "clipped_samples"
"""The metric of how many gradients were longer than they may be, in parts of all."""


class Simulated(msgspec.Struct, frozen=True):
    """Client `number` of a partition, from 0."""

    number: int
    partition: Partition


class LocalUpdate(msgspec.Struct, frozen=True):
    """`epochs` >= 1 in batches of `batch_size` >= 1, with an optimizer that starts anew.

    stop_after: so many steps, >= 1; None: once all is done.
    drop_last: see `kept`. client: its name. simulated: which of this machine's training samples are its own; None: all
    are, it is a real site.
    control: the part of SCAFFOLD (SGD only) or of FedDyn to do too. proximal: μ >= 0, adds μ·(y - w) to each gradient,
    which holds the client's weights y near those that it was given. optimizer, model: see Init.
    personal: patterns of the parameters that stay with the client, see `keeping`.
    privacy: of each of its samples, see `train_privately`; None: none.
    """

    client: str
    simulated: Simulated | None
    epochs: int
    batch_size: int
    optimizer: dict[str, Any]
    model: dict[str, Any]
    drop_last: bool = False
    control: Control = ""
    proximal: float = 0.0
    stop_after: int | None = None
    personal: list[str] = []
    privacy: SamplePrivacy | None = None


def updated(params: Mapping[str, Json]) -> Answer:
    """What `local_update` gives for these params."""
    metrics = frozenset({"samples", "weight", "loss", "first_loss", "steps", "update_norm"})
    metrics |= {CLIPPED} if params.get("privacy") else set()
    return Answer(
        {"update": moving, **({"client": _control} if params.get("control") else {})},
        metrics,
        frozenset({"reach"}),
    )


def local_update(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Input "weights"; output "update": what the client's training moved, parameters and buffers.

    Asked to stop, it answers with the steps that it has, as if it had been asked for as many; one, at least.
    With control: inputs "server" and "client", both optional, hold the controls c and cᵢ, zero at first; every gradient
    gets c - cᵢ added, and output "client" is the new cᵢ = cᵢ - c + (w - y)/(η·a), a: see `effective_steps`. FedDyn's
    knows no c, and has μ in the place of 1/(η·a).
    Metrics: samples, weight (how much they count beside others'), loss (mean over the last epoch), first_loss (of the
        incoming weights on the first batch), steps, update_norm (‖y - w‖) and, of SGD, reach (η·a: how far its steps
        go along a gradient that stays the same). With privacy CLIPPED; then buffers stay as they were given.
    Raises:
        ClientDiverged: a loss is NaN or Inf, or the weights have become it.
        ClientTooSmall: it has no samples, or one that this model cannot train on, or none that counts; or they have
            told all that they may.
        WeightsMismatch: this machine builds another model. PartitionImpossible, LabelsMissing: it has other data.
    Cost: that of the model's own steps, and 60 µs each.
    Source: of μ Li et al. 2020, FedProx, arXiv:1812.06127.
    """
    asked = msgspec.convert(params, LocalUpdate)
    model = context.model(asked.model)
    weights = inputs["weights"]
    model.load(weights)
    correction = _difference(inputs, weights[PARAMETERS], asked.control) if asked.control else None
    data = data_of(asked, context)
    _require_private(asked, data)
    trained, private = _trained(asked, model, data, correction, context)
    update = model.weights()
    norm2 = squared_distance(update[PARAMETERS], weights[PARAMETERS])
    metrics = {**figures_of(asked, trained, len(data.indices), norm2), **private}
    if correction is None:
        return {"update": moving(update)}, metrics
    flats = [weights[PARAMETERS], update[PARAMETERS], correction]
    pull = asked.proximal if asked.control == "feddyn" else 1 / metrics["reach"]
    control = weighted_sum(flats, [pull, -pull, -1.0])
    return {"update": moving(update), "client": {PARAMETERS: control}}, metrics


def figures_of(asked: LocalUpdate, trained: Trained, samples: int, norm2: float) -> dict[str, float]:
    """The metrics. norm2: ‖y - w‖². Raises ClientDiverged."""
    _require_finite(asked, trained, norm2)
    return figures(asked.optimizer, trained, samples, norm2)


def figures(optimizer: Mapping[str, Any], trained: Trained, samples: int, norm2: float) -> dict[str, float]:
    """Of whatever has become of a client."""
    metrics = {
        "samples": float(samples),
        "weight": trained.weight,
        "loss": trained.last_epoch_loss,
        "first_loss": trained.losses[0].item(),
        "steps": float(trained.steps),
        "update_norm": sqrt(norm2),
    }
    if optimizer["name"].lower() == "sgd":
        metrics["reach"] = optimizer["lr"] * effective_steps(optimizer, trained.steps)
    return metrics


def _control(weights: Tensors) -> Tensors:
    return {PARAMETERS: weights[PARAMETERS]}


def samples_of(asked: LocalUpdate, context: Context) -> Tensor:
    """The client's own, int64 [N]. Raises ClientTooSmall: there are none."""
    if asked.simulated is None:
        samples = torch.arange(context.samples(Split.TRAIN))
    else:
        samples = context.clients(asked.simulated.partition)[asked.simulated.number]
    if not len(samples):
        raise ClientTooSmall(asked.client, "it has no training samples")
    return samples


def data_of(asked: LocalUpdate, context: Context) -> Shuffled:
    """What it trains on. Raises ClientTooSmall."""
    samples = samples_of(asked, context)
    if asked.personal:
        samples, _ = parted(samples, context.run_seed)
    return Shuffled(context, Split.TRAIN, samples, asked.batch_size, asked.drop_last)


def require_counting(asked: LocalUpdate, trained: Trained) -> None:
    """Raises ClientTooSmall: nothing in its samples does."""
    if not trained.weight:
        raise ClientTooSmall(asked.client, "its loss counts nothing: by Task.loss all of its samples weigh 0")


def _require_private(asked: LocalUpdate, data: Shuffled) -> None:
    """Raises ClientTooSmall: its samples would tell more than they may, or nobody here can say."""
    privacy = asked.privacy
    if privacy is None or privacy.epsilon is None:
        return
    try:
        told = privacy.after(asked.epochs, asked.batch_size, len(data.indices))
    except AccountantMissing as error:
        raise ClientTooSmall(asked.client, str(error)) from error
    if told > privacy.epsilon:
        problem = f"its samples would then have told epsilon {told:.3g}, and {privacy.epsilon:g} is the most"
        raise ClientTooSmall(asked.client, problem)


def _trained(
    asked: LocalUpdate, model: FlatModel, data: Shuffled, correction: Tensor | None, context: Context
) -> tuple[Trained, Mapping[str, float]]:
    """And metrics of its privacy. A client that cannot train on the little that it has costs itself, and nobody else.

    Raises ClientTooSmall."""

    def enough(steps: int) -> bool:
        return steps == asked.stop_after or context.interrupted()

    try:
        with context.randomness():
            plan = Plan(asked.epochs, asked.optimizer, asked.proximal)
            if asked.privacy is None:
                trained, private = train_epochs(model, context.task, data, plan, correction, enough), {}
            else:
                given = (model, context, data.indices, data.batch_size, plan, asked.privacy)
                trained, clipped = train_privately(*given, correction, enough)
                private = {CLIPPED: clipped}
    except (MemoryError, torch.OutOfMemoryError):
        raise
    except Exception as error:  # whatever batch normalisation and its kin say of a batch of one
        if len(data.indices) > 1:
            raise
        problem = f"it has one training sample, and this model cannot train on one ({type(error).__name__}: {error})"
        raise ClientTooSmall(asked.client, problem) from error
    require_counting(asked, trained)
    return trained, private


def _difference(inputs: Mapping[str, Tensors], like: Tensor, control: Control) -> Tensor:
    """c - cᵢ."""
    server, client = (inputs.get(name, {}).get(PARAMETERS) for name in ("server", "client"))
    server = None if control == "feddyn" else server
    difference = torch.zeros_like(like) if server is None else server.clone()
    return difference if client is None else difference.sub_(client)


def _require_finite(asked: LocalUpdate, trained: Trained, norm2: float) -> None:
    bad = (~trained.losses.isfinite()).nonzero()
    if len(bad) or not isfinite(norm2):
        step = int(bad[0]) if len(bad) else trained.steps  # beside its last batch, by the step along it
        epoch, batch = divmod(step, trained.per_epoch)
        raise ClientDiverged(asked.client, epoch, batch)
