"""A permutation test of whether the weights that AutoHAS ranks with score better than chance.

Chance is the task's own metric when each sample gets another sample's outputs. It therefore reflects the class balance
or the token frequencies, and exists for any metric.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from dataclasses import dataclass
from math import isclose, isfinite, nan, sqrt
from random import Random
from statistics import fmean, stdev
from typing import Any, Literal, NamedTuple

import msgspec
import torch
from torch import Tensor, nn

from ripieno.trainers.models.supernet_module import Supernet
from ripieno.trainers.operations.evaluate import collect_metrics, compute_validation_metrics
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.operations.search.autohas_candidate_evaluation import CandidateParams, train_candidate
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context

GROUPS = 8  # of validation samples; enough for a clear result
MAX_GROUPS = 64  # for an unclear one, as with a rare class
MIN_GROUPS = 4  # on which the metric is defined
MIN_GROUP_SAMPLES = 8
STANDARD_ERRORS = 2.5  # by which the score must beat chance


class ChanceParams(msgspec.Struct, frozen=True):
    """Test `architecture` in the supernet `model`, or else `candidate`, on groups of `count` samples."""

    metric: str
    mode: Literal["min", "max"]
    count: int
    model: dict[str, Any]
    architecture: dict[str, Any] = {}
    candidate: CandidateParams | None = None


class _Scores(NamedTuple):
    actual: float
    chance: float


def measure_chance_level(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Test a supernet with the input "weights", or repeat and test a candidate's short run. There are no outputs.

    Metrics: score, chance, significant (0 or 1), and margin, the difference that noise can explain. There are none if
        the test does not apply to the task.

    Cost: two or three forward passes on GROUPS groups, or on up to MAX_GROUPS if the score is near chance.
    """
    request = msgspec.convert(params, ChanceParams)
    samples = context.samples(Split.VALIDATION)
    size = min(request.count, samples // GROUPS)
    if size < MIN_GROUP_SAMPLES:
        return {}, {}
    random = Random(context.seed)
    scorer = _Scorer(_load_module(request, inputs, context), request.metric, context, random)
    drawn = random.sample(range(samples), size * min(MAX_GROUPS, samples // size))  # the split may be sorted by class
    scores: list[_Scores] = []
    for group in torch.tensor(drawn).split(size):
        if pair := scorer.compare(group):
            scores.append(pair)
        if len(scores) == GROUPS and _beats_chance(scores, request.mode):
            break
    if len(scores) < MIN_GROUPS:
        return {}, {}
    return {}, {
        "score": fmean(pair.actual for pair in scores),
        "chance": fmean(pair.chance for pair in scores),
        "significant": float(_beats_chance(scores, request.mode)),
        "margin": _compute_margin(scores),
    }


def _load_module(request: ChanceParams, inputs: Mapping[str, Tensors], context: Context) -> nn.Module:
    if request.candidate is not None:
        return train_candidate(request.candidate, inputs, context)[0].module
    model = context.model(request.model)
    model.load(inputs["weights"])
    assert isinstance(model.module, Supernet)
    model.module.select(request.architecture)
    return model.module.bind()


def _beats_chance(scores: list[_Scores], mode: str) -> bool:
    sign = 1 if mode == "max" else -1
    return sign * fmean(pair.actual - pair.chance for pair in scores) > _compute_margin(scores)


def _compute_margin(scores: list[_Scores]) -> float:
    return STANDARD_ERRORS * stdev(pair.actual - pair.chance for pair in scores) / sqrt(len(scores))


@dataclass(slots=True)
class _Scorer:
    module: nn.Module
    metric: str
    context: Context
    random: Random
    has_rotated: bool = False

    def compare(self, samples: Tensor) -> _Scores | None:
        """Return None if the metric is undefined on these samples, or if their outputs cannot be mismatched."""
        self.has_rotated = False
        with _reorder_outputs(self.module, self._rotate):
            chance = self._evaluate(samples)
        if not (self.has_rotated and isfinite(chance) and isfinite(actual := self._evaluate(samples))):
            return None
        if isclose(actual, chance, rel_tol=1e-6) and self._ignores_order(samples, actual):
            return None
        return _Scores(actual, chance)

    def _ignores_order(self, samples: Tensor, actual: float) -> bool:
        """Tell a metric that only averages the outputs, such as likelihoods, from a constant prediction."""
        with _reorder_outputs(self.module, lambda rows: rows[:1].expand_as(rows).contiguous()):
            return not isclose(actual, self._evaluate(samples), rel_tol=1e-4)

    def _rotate(self, rows: Tensor) -> Tensor:
        """Shift the rows by a new offset in each call, since a metric may compare the outputs of two calls."""
        self.has_rotated = True
        return rows.roll(self.random.randrange(1, len(rows)), 0)

    def _evaluate(self, samples: Tensor) -> float:
        collected = collect_metrics(self, Split.VALIDATION, samples, self.context)
        return compute_validation_metrics(collected, self.context, self.metric).get(f"validation_{self.metric}", nan)


@contextmanager
def _reorder_outputs(module: nn.Module, reorder: Callable[[Tensor], Tensor]) -> Iterator[None]:
    """Reorder the rows of a model's output or `logits`. If it computes its loss from `labels`, reorder its inputs."""

    def reorder_inputs(_: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if not _has_rows(labels := kwargs.get("labels")):
            return None
        assert labels is not None
        order = reorder(torch.arange(len(labels), device=labels.device))

        def select(value: Any) -> Any:
            return value[order] if _has_rows(value) and len(value) == len(order) else value

        return tuple(map(select, args)), {name: select(value) for name, value in kwargs.items()} | {"labels": labels}

    def reorder_result(_: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], outputs: Any) -> Any:
        if kwargs.get("labels") is not None:
            return outputs
        if isinstance(outputs, MutableMapping) and "loss" not in outputs and _has_rows(outputs.get("logits")):
            outputs["logits"] = reorder(outputs["logits"])
        return reorder(outputs) if _has_rows(outputs) else outputs

    with (  # torch.jit modules reject their own methods, but accept these
        nn.Module.register_forward_pre_hook(module, reorder_inputs, with_kwargs=True),
        nn.Module.register_forward_hook(module, reorder_result, with_kwargs=True),
    ):
        yield


def _has_rows(value: Any) -> bool:
    return isinstance(value, Tensor) and value.dim() > 0 and len(value) > 1
