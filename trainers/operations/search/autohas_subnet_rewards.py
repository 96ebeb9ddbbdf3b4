"""The part of a supernet's gradient work item that selects its architecture and measures rewards for AutoHAS."""

from __future__ import annotations

import json
from math import isfinite
from typing import Any

import msgspec

from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.models.supernet_module import Supernet
from ripieno.trainers.operations.evaluate import collect_metrics, compute_validation_metrics
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.training.batch_sequence import BatchSequence
from ripieno.trainers.training.flops_and_latency import LATENCY, measure_costs
from ripieno.trainers.training.training_loop_options import TrainOptions
from ripieno.trainers.training.training_step import TrainingStep
from ripieno.trainers.training.worker_context import Context

MAX_KNOWN_COSTS = 10_000  # architectures; counting a small model's FLOPs takes longer than its training step


class Scoring(msgspec.Struct, frozen=True):
    """Score an architecture on `count` validation samples from `start`.

    Attributes:
        draw: Seeds the RNGs, so that the candidates of one policy update differ only in their configuration.
        model: The architecture, if it is not the one that the work item trains.
        optimizer: With `batches`, first train temporary weights with this optimizer.
    """

    metric: str
    start: int
    count: int
    draw: int
    costs: tuple[str, ...] = ()
    model: dict[str, Any] | None = None
    optimizer: dict[str, Any] | None = None
    batches: BatchSequence | None = None
    step: TrainOptions = TrainOptions()


class Subnet(msgspec.Struct, frozen=True):
    """The `Task.model` arguments of the architecture to train, and what to score before that."""

    model: dict[str, Any]
    scoring: Scoring | None = None


def select_subnet(subnet: Subnet | None, model: FlatModel, context: Context) -> dict[str, float]:
    """Select the architecture of a supernet whose weights are loaded. Does nothing if `subnet` is None.

    Returns:
        The costs and the finite validation_<name> metrics of `subnet.scoring`. The shared weights do not change.
    """
    if subnet is None:
        return {}
    supernet, scoring, metrics = model.module, subnet.scoring, dict[str, float]()
    assert isinstance(supernet, Supernet)
    supernet.select(scoring.model if scoring and scoring.model else subnet.model)
    if scoring is not None:
        metrics = _score(supernet, scoring.model or subnet.model, scoring, context.for_work(scoring.draw))
        if scoring.model:
            supernet.select(subnet.model)
    return {name: value for name, value in metrics.items() if isfinite(value)}


class _Bound(msgspec.Struct):
    module: Any


def _score(supernet: Supernet, arguments: dict[str, Any], scoring: Scoring, context: Context) -> dict[str, float]:
    model: Any = _Bound(supernet.bind(copy=scoring.optimizer is not None))
    if scoring.optimizer is not None and scoring.batches is not None:
        model = FlatModel(model.module, context.device)
        step = TrainingStep(model, scoring.step, context, model.optimizer(scoring.optimizer))
        with context.randomness():
            if not isfinite(sum(scoring.batches.train(step))):
                return {}
    samples = context.span(Split.VALIDATION, scoring.start, scoring.count)
    collected = collect_metrics(model, Split.VALIDATION, samples, context)
    key = json.dumps([arguments, scoring.costs], sort_keys=True)
    costs = supernet.known_costs.get(key, {})
    if scoring.costs and not costs:
        costs = measure_costs(scoring.costs, model.module, context)
        if LATENCY not in costs and len(supernet.known_costs) < MAX_KNOWN_COSTS:
            supernet.known_costs[key] = costs
    return {**compute_validation_metrics(collected, context, scoring.metric), **costs}
