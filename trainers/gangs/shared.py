"""What the kinds of work of a gang have in common: a step, an evaluation, and room for what comes of them."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec
import torch
from torch import Tensor

from trainers.errors import Interrupted
from trainers.gangs import TRAINER
from trainers.gangs.gang import GangModel
from trainers.gangs.ranks import Ranks
from trainers.gangs.training import Training
from trainers.kinds.evaluate import collect
from trainers.kinds.kind import Json
from trainers.numbers.mean import squared_norm
from trainers.numbers.tensors import Tensors
from trainers.randomness import derive, seeded
from trainers.tasks.collected import Collected
from trainers.tasks.losses import loss_and_weight
from trainers.tasks.split import Split
from trainers.training.backward import Backward
from trainers.training.context import Context
from trainers.weights.layout import PARAMETERS


def training_of(params: Mapping[str, Json]) -> Training:
    return msgspec.convert(params[TRAINER], Training)


def room_for(model: GangModel, like: Tensors, context: Context, ranks: Ranks) -> Tensors:
    """For a worker's answer; all but its parameters is there already, and buffers as the model has them now.

    Raises ModelUnsupported: see `Lockstep`.
    """
    model.require_lockstep()
    there = {**like, **dict(model.buffers())}
    room = context.room(there)
    if ranks.rank == 0:
        for name in there.keys() - {PARAMETERS}:
            room[name].copy_(there[name])
    return room


def norm2_of(value: Tensors, ranks: Ranks) -> float:
    """Of its parameters, which all ranks have written."""
    if ranks.local:
        return float(ranks.total(torch.tensor(squared_norm(value[PARAMETERS]), dtype=torch.float64)))
    return float(ranks.told(squared_norm(value[PARAMETERS]) if ranks.rank == 0 else None))


def step(
    model: GangModel, batch: Tensor, how: Backward, scale: float, context: Context, ranks: Ranks, abandon: bool = False
) -> Tensor:
    """One step along the gradient of the mean loss over the batch; scale: of the loss, meanwhile.

    Returns the loss times its weight, the weight, and whether a rank has heard that it is to be the last step: above 0,
    it has.

    Each rank makes as many passes as the others, the last ones maybe of a sample that does not count.
    abandon: once a rank has heard that, leave out the remaining micro-batches and raise Interrupted.
    """
    own, engine = ranks.share(batch), model.engine
    passes = -(-ranks.most(len(batch)) // (how.micro_batch_size or len(batch)))
    usual, total = 0.0, torch.zeros(3, dtype=torch.float64)
    for done, part in enumerate(torch.tensor_split(own, passes), start=1):
        with engine.passes():
            counted = part if len(part) else batch[:1]
            samples = context.batch(Split.TRAIN, counted)
            loss, weight = engine.model(partial(loss_and_weight, context.task, model.module, samples, len(counted)))
        weight = weight if len(part) else 0.0
        heard = float(context.interrupted())
        whole = ranks.total(torch.tensor([loss.detach() * weight if weight else 0.0, weight, heard]))
        usual = usual or float(whole[1])  # one for all passes keeps the factors near 1
        engine.backward(loss * (weight * ranks.size / usual * scale if usual else 0.0))
        total += whole
        if abandon and total[2] and done < passes:
            engine.step()  # which forgets the gradient
            raise Interrupted(done, passes)
    engine.step(scale * float(total[1]) / usual if usual else 1.0)
    return total


def chance(context: Context, ranks: Ranks) -> Any:
    """Each rank draws otherwise, and the first as a worker that is alone."""
    if ranks.rank == 0:
        return context.randomness()
    return seeded(derive(context.seed, f"rank {ranks.rank}", context.work_id), context.device)


def collect_together(model: GangModel, split: Split, samples: range, context: Context, ranks: Ranks) -> Collected:
    """See `collect`; the samples are parted among the ranks, and each has what all of them collected."""
    own, size = ranks.share(torch.tensor(samples)).tolist(), context.evaluation_batch
    collected = collect(model, split, range(own[0], own[-1] + 1) if own else range(0), context, within=model.whole)
    for _ in range(-(-len(own) // size), -(-ranks.most(len(samples)) // size)):  # others compute on, and need this one
        collect(model, split, samples[:1], context, within=model.whole)
    model.engine.shards.publish()  # what `train()` does to weights, it is to do to the parts
    model.require_lockstep()
    whole = Collected.joined([part.value() for part in ranks.gathered(collected)])
    whole.samples = len(samples)
    return whole
