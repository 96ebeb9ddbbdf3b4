"""What a model returns: the one fact that `predict`, serving, ensembles and distillation read."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from copy import copy
from math import nan
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn

from ripieno.trainers.errors import PredictionsInvalid
from ripieno.trainers.standalone_predictor import (
    INDEPENDENT_LOGITS,
    LOG_PROBABILITIES,
    LOGITS,
    PROBABILITIES,
    UNKNOWN_OUTPUTS,
    VALUES,
)
from ripieno.trainers.tasks.metrics import Weighted
from ripieno.trainers.tasks.model_outputs import get_logits

OUTPUT_KINDS = (LOGITS, LOG_PROBABILITIES, PROBABILITIES, INDEPENDENT_LOGITS, VALUES)
"""Stored ensembles refer to a kind by its position."""

SUM_TOLERANCE = 0.02  # of a row of probabilities, which may be in bfloat16
MAX_SHIFT_EFFECT = 0.1
"""A loss takes logits if a shift of all scores changes it at most this much, relative to a shift of the right one."""

Probe: TypeAlias = Callable[[Tensor], float]
"""Return the task's loss if the model had these outputs, or NaN."""


def find_output_kind(task: Any, model: nn.Module, batch: Any, outputs: Any) -> str:
    """Return one of `OUTPUT_KINDS`, or UNKNOWN_OUTPUTS. It is "" if the outputs have no tensor of scores.

    The task may state it, or the trained model's description. Otherwise its loss is tried on made-up outputs.

    Args:
        outputs: The model's outputs for this batch, whose targets may be None.

    Raises:
        PredictionsInvalid: `Task.output_kind` is no kind, or the outputs contradict it.
    Cost: Up to five calls of a custom loss, once for each task and class of model.
    """
    scores = get_logits(outputs)
    if not isinstance(scores, Tensor):
        return ""
    if task.output_kind is not None:
        _require_stated_kind(task, scores)
        return str(task.output_kind)
    if known := task._imply_output_kind(model) or task._trained.outputs:
        return str(known)
    found: dict[type, str] = vars(task).setdefault("_ripieno_output_kinds", {})
    if type(model) not in found:
        targets = task._align_targets(model, batch)
        if not isinstance(targets, Tensor):
            return _read_normalization(scores) or LOGITS
        found[type(model)] = _try_loss(_make_probe(task, model, batch), scores, targets)
    return found[type(model)]


def _require_stated_kind(task: Any, scores: Tensor) -> None:
    kind, name = task.output_kind, f"{type(task).__name__}.output_kind"
    if kind not in OUTPUT_KINDS:
        raise PredictionsInvalid(f"{name} is {kind!r}, but must be one of {', '.join(OUTPUT_KINDS)}")
    if kind in (PROBABILITIES, LOG_PROBABILITIES) and _read_normalization(scores) not in (kind, None):
        raise PredictionsInvalid(
            f"{name} is {kind}, but the model's outputs for a sample are not {kind} of its classes. Correct {name}"
        )


def _read_normalization(scores: Tensor) -> str | None:
    """Return the kind that every finite row is normalized as; "" if there is none, and None without such a row."""
    if scores.dim() != 2 or scores.shape[1] < 2:
        return ""
    rows = scores.detach().float()
    rows = rows[~(rows.isnan() | rows.isposinf()).any(dim=1)]
    if not len(rows):
        return None
    if (rows >= 0).all() and (rows.sum(dim=1) - 1).abs().max() < SUM_TOLERANCE:
        return PROBABILITIES
    return LOG_PROBABILITIES if rows.logsumexp(dim=1).abs().max() < SUM_TOLERANCE else ""


def _try_loss(probe: Probe, scores: Tensor, targets: Tensor) -> str:
    fallback = VALUES if targets.is_floating_point() else UNKNOWN_OUTPUTS
    wanted = _encode_targets(scores, targets)
    if wanted is None:
        return VALUES if targets.is_floating_point() else _read_normalization(scores) or LOGITS
    if _read_normalization(wanted) == PROBABILITIES:  # one class for each sample, or a distribution
        low = torch.full_like(wanted, 0.25)
        base = probe(low)
        shift_effect = abs(probe(low + 0.25) - base)
        class_effect = abs(probe(low + 0.25 * wanted) - base)
        if not class_effect > 0 and not targets.is_floating_point():  # the loss does not read what the model returns
            return _read_normalization(scores) or LOGITS
        if shift_effect < MAX_SHIFT_EFFECT * class_effect:
            return LOGITS
        if normalized := _read_normalization(scores):
            return normalized
    # A GPU does not survive the assertion that binary cross entropy makes of its probabilities.
    may_leave_range = scores.is_cpu or bool(((scores < 0) | (scores > 1)).any())
    return INDEPENDENT_LOGITS if may_leave_range and probe(wanted.logit(1e-3)) < probe(wanted) else fallback


def _encode_targets(scores: Tensor, targets: Tensor) -> Tensor | None:
    """Return the targets as probabilities in the shape of the scores, or None if they are none."""
    if targets.numel() == scores.numel():
        wanted = targets.reshape(scores.shape).to(scores)
        return wanted if bool(((wanted >= 0) & (wanted <= 1)).all()) else None
    if targets.is_floating_point() or scores.dim() != 2 or targets.shape != scores.shape[:1]:
        return None
    classes = scores.shape[1]
    return nn.functional.one_hot(targets.long().clamp(0, classes - 1), classes).to(scores)


def _make_probe(task: Any, model: nn.Module, batch: Any) -> Probe:
    spare = copy(task)  # its loss may count calls, or keep a running mean

    def probe(made_up: Tensor) -> float:
        def substitute(_module: nn.Module, _inputs: Any, outputs: Any) -> Any:
            if isinstance(outputs, Tensor):
                return made_up
            if isinstance(outputs, dict) and "logits" in outputs:
                outputs["logits"] = made_up
            return outputs

        with suppress(Exception), model.register_forward_hook(substitute), torch.no_grad():  # it may reject them
            loss = spare.loss(model, batch)
            return float(loss.mean if isinstance(loss, Weighted) else loss)
        return nan

    return probe
