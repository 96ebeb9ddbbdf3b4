"""Several simulated clients' parts of a federated round as one piece of work, whose answer is one value."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from math import isfinite
from typing import Any, Literal

import msgspec
import torch
from torch import Tensor, nn

from trainers.data.partition import Partition
from trainers.kinds.kind import Json, Outputs
from trainers.kinds.local_update import figures
from trainers.models.flat import FlatModel
from trainers.numbers.mean import add_to, squared_distance
from trainers.numbers.tensors import Tensors
from trainers.tasks.split import Split
from trainers.training.context import Context
from trainers.training.local_training import Plan, Trained, train_epochs
from trainers.training.shuffled import Shuffled
from trainers.training.stacked_passes import require_still, stacked
from trainers.training.stacked_training import train_stacked
from trainers.weights.layout import PARAMETERS


class LocalUpdates(msgspec.Struct, frozen=True):
    """clients: by number in the partition, one or more. first_id: the id that the first one's work would have, if each
    had one of its own; those of the others follow. All else: see `LocalUpdate`.

    summed: only the sum of their weights is wanted, in which each counts as its losses say ("weighted") or as much as
    any other ("equal"); "": each one's own are.
    """

    clients: list[int]
    first_id: int
    partition: Partition
    epochs: int
    batch_size: int
    optimizer: dict[str, Any]
    model: dict[str, Any]
    drop_last: bool = False
    proximal: float = 0.0
    summed: Literal["", "weighted", "equal"] = ""


def local_updates(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Input "weights"; output "updates": [clients, P] under "parameters", a row for each, and nothing else; or "sum",
    float64 [P] there: Σ nᵢ·yᵢ of those that did not diverge and count for something, as large however many they are.

    Metrics <name>.<client>: those of `local_update`, whatever became of the client: if it diverged, they say so.
    Exact: the work of each has its samples in the same order, and gives the same but for rounding and dropout; the same
        bits where the model is not `stacked` and has no convolutions.
    Raises:
        NotTogether: model, loss or batches are for one client at a time. PartitionImpossible, LabelsMissing.
    """
    asked = msgspec.convert(params, LocalUpdates)
    model, given = context.model(asked.model), inputs["weights"][PARAMETERS]
    model.load(inputs["weights"])
    samples = context.clients(asked.partition)
    data = [
        Shuffled(context.for_work(id_), Split.TRAIN, samples[client], asked.batch_size, asked.drop_last)
        for id_, client in enumerate(asked.clients, start=asked.first_id)
    ]
    plan = Plan(asked.epochs, asked.optimizer, asked.proximal)
    train = _at_once if stacked(model, context) else _one_by_one
    trained = train(model, inputs["weights"], data, plan, context)
    shape, dtype = ((len(given),), torch.float64) if asked.summed else ((len(data), len(given)), given.dtype)
    answer = context.room({PARAMETERS: torch.empty(shape, dtype=dtype, device="meta")})
    into = answer[PARAMETERS].fill_(-0.0) if asked.summed else answer[PARAMETERS]
    metrics: dict[str, float] = {}
    for row, (one, weights) in enumerate(trained):
        norm2 = squared_distance(weights, given)
        found = figures(asked.optimizer, one, len(data[row].indices), norm2)
        metrics |= {f"{name}.{asked.clients[row]}": figure for name, figure in found.items()}
        if not asked.summed:
            into[row] = weights
        elif one.weight and isfinite(found["loss"]) and isfinite(norm2):
            add_to(into, weights, 1.0 if asked.summed == "equal" else one.weight)
    return {"sum" if asked.summed else "updates": answer}, metrics


def _at_once(
    model: FlatModel, weights: Tensors, clients: Sequence[Shuffled], plan: Plan, context: Context
) -> Iterator[tuple[Trained, Tensor]]:
    """Each client's training, and the parameters that it ends with. Raises NotTogether."""
    rows = weights[PARAMETERS].new_empty((len(clients), len(weights[PARAMETERS])))
    with context.randomness():
        trained = train_stacked(model, context, clients, plan, rows)
    return zip(trained, rows, strict=True)


def _one_by_one(
    model: FlatModel, weights: Tensors, clients: Sequence[Shuffled], plan: Plan, context: Context
) -> Iterator[tuple[Trained, Tensor]]:
    """As `_at_once`. Convolutions are computed with channels last, which takes a processor an eighth less time, unless
    the model cannot do with that, as those that flatten by `view`; all else has the bits that each would have alone."""

    def trained(client: Shuffled, *, channels_last: bool) -> Trained:
        model.load(weights)
        if channels_last:
            model.put_channels_last()
        with client.context.randomness():
            return train_epochs(model, client.context.task, client, plan)

    channels_last = any(isinstance(layer, nn.Conv2d) for layer in model.module.modules())
    for client in clients:
        try:
            one = trained(client, channels_last=channels_last)
        except RuntimeError:
            if not channels_last:
                raise
            channels_last = False
            one = trained(client, channels_last=False)
        require_still(model, weights)
        yield one, model.weights()[PARAMETERS]
