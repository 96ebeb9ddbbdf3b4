"""A configuration tried for a few steps on a copy of its weights that is then thrown away."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from math import isfinite
from typing import Any

import msgspec

from trainers.kinds.evaluate import validated
from trainers.kinds.kind import Json, Outputs
from trainers.models.flat import FlatModel
from trainers.models.norms import settle_statistics
from trainers.models.supernet import Outline, cut, grown, of_group
from trainers.numbers.mean import squared_norm
from trainers.numbers.tensors import Tensors
from trainers.randomness import derive, seeded
from trainers.tasks.split import Split
from trainers.training.context import Context
from trainers.training.costs import costs_of
from trainers.training.steps import Course, Rule, take_steps
from trainers.weights.layout import PARAMETERS

SETTLING = 20  # batches for the statistics of batch norms


class Candidate(msgspec.Struct, frozen=True):
    """`steps` >= 1 from block `block` of epoch `epoch` on, then `count` >= 1 validation samples from `start` on.

    draw: number of the initial weights, of whatever input "shared" lacks, and of what dropout draws. So candidates of
    one update differ in nothing but their configuration. batch_size, clip_norm, metric, drop_last: see Trial.
    costs: that the metrics have, by name; see `costs_of`. group: whose shared weights it begins with.
    optimizer, model: see Init.
    """

    draw: int
    epoch: int
    block: int
    batch_size: int
    steps: int
    start: int
    count: int
    optimizer: dict[str, Any]
    clip_norm: float | None
    model: dict[str, Any]
    metric: str | None = None
    drop_last: bool = False
    costs: tuple[str, ...] = ()
    group: str = ""


def candidate(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Optional input "shared": weights to begin with, see `supernet`; without it they are fresh. No outputs.

    Metrics: steps taken, diverged (0 or 1), costs, and the task's on those validation samples, as validation_<name>.
    A loss, a weight or `metric` that is NaN or Inf is a result, not a failure: diverged is 1, and there are no
    validation metrics.
    Raises:
        OptimizerInvalid, ModelUnsupported, BlockMissing.
    Cost: that of the model's own steps, 30 µs each beside them, making the model, and the validation's forward passes.
    """
    asked = msgspec.convert(params, Candidate)
    seed = derive(context.seed, "candidate", asked.draw)
    course = Course(asked.epoch, asked.block, asked.batch_size, asked.steps, asked.drop_last)
    model = context.model(asked.model)
    model.load(_weights(asked, inputs, context.drawing(seed)))
    with seeded(seed, context.device):
        taken = take_steps(model, Rule(asked.optimizer, asked.clip_norm), course, context)
        batches = (context.batch(Split.TRAIN, indices) for indices in course.indices(context))
        settle_statistics(model.module, context.task, islice(batches, SETTLING))
    weights = model.weights()
    metrics = {"steps": float(taken.steps), "diverged": 1.0}
    if not (taken.finite and isfinite(squared_norm(weights[PARAMETERS]))):
        return {}, metrics
    metrics |= costs_of(asked.costs, model, context)
    samples = context.span(Split.VALIDATION, asked.start, asked.count)
    figures = validated(model, weights, samples, context.for_work(asked.draw), asked.metric)
    if not isfinite(figures.get(f"validation_{asked.metric}", 0.0)):
        return {}, metrics
    return {}, {**figures, **metrics, "diverged": 0.0}


def _weights(asked: Candidate, inputs: Mapping[str, Tensors], own: Context) -> Tensors:
    """Buffers are as the model was made: statistics belong to one architecture."""
    model: FlatModel = own.new_model(asked.model)
    weights = model.weights()
    own.require_keepable(asked.model, weights)
    if "shared" in inputs:
        return {**weights, PARAMETERS: cut(grown(of_group(inputs["shared"], asked.group), model), Outline.of(model))}
    return weights
