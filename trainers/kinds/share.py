"""Shared weights of many architectures: made, and trained along with those that were drawn."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
from torch import Tensor

from trainers.kinds.kind import Json, Outputs
from trainers.models.supernet import Outline, cut, grown, of_group, scatter, with_group
from trainers.numbers.tensors import Tensors
from trainers.randomness import derive
from trainers.training.context import Context
from trainers.training.steps import Course, Rule, take_steps
from trainers.weights.layout import PARAMETERS


class Share(msgspec.Struct, frozen=True):
    """`steps` >= 0 of each of `models` from block `block` of epoch `epoch` on, with an optimizer that starts anew.

    models: arguments of the task's model(), those that were drawn. first_models: of architectures that new weights have
    room for from the start, at least one where input "shared" is missing. draw: number of the initial weights.
    batch_size, clip_norm, drop_last: see Trial. groups: of each model, whose weights it trains; None: all share.
    """

    draw: int
    epoch: int
    block: int
    batch_size: int
    steps: int
    models: list[dict[str, Any]]
    first_models: list[dict[str, Any]]
    optimizer: dict[str, Any]
    clip_norm: float | None
    drop_last: bool = False
    groups: list[str] | None = None


def share(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Input "shared", or none: then it is made anew; output "shared", see `supernet`.

    Each model steps on a copy of its part, and where several have a number it becomes the mean of theirs: with one step
    of SGD that is one step along the mean of the gradients of those that use it. A model whose loss or weights became
    NaN or Inf is left out, so that a bad draw cannot ruin what is shared.
    Metrics: loss (mean over the models' last blocks, of those that are used; absent if none is), used (how many), steps
        (taken in all).
    Raises:
        OptimizerInvalid.
    Exact: what no model uses stays bit for bit, whatever the optimizer's momentum and weight decay.
    Cost: models · steps steps, one after another; making it anew builds each of the first models twice.
    """
    asked = msgspec.convert(params, Share)
    shared = inputs["shared"] if "shared" in inputs else _made(asked, context)
    course = Course(asked.epoch, asked.block, asked.batch_size, asked.steps, asked.drop_last)
    rule = Rule(asked.optimizer, asked.clip_norm)
    parts: dict[str, list[tuple[Outline, Tensor]]] = {}
    losses, steps = [], 0
    for arguments, group in zip(asked.models, asked.groups or [""] * len(asked.models), strict=True):
        model = context.new_model(arguments)
        own = grown(of_group(shared, group), model)
        shared = with_group(shared, group, own)
        outline = Outline.of(model)
        model.load({**model.weights(), PARAMETERS: cut(own, outline)})
        with context.randomness():
            taken = take_steps(model, rule, course, context)
        steps += taken.steps
        flat = model.weights()[PARAMETERS]
        if taken.finite and bool(flat.isfinite().all()):
            parts.setdefault(group, []).append((outline, flat))
            losses.append(taken.loss)
    for group, trained in parts.items():
        shared = with_group(shared, group, scatter(of_group(shared, group), trained))
    metrics = {
        "used": float(len(losses)),
        "steps": float(steps),
        **({"loss": sum(losses) / len(losses)} if losses and asked.steps else {}),
    }
    return {"shared": shared}, metrics


def _made(asked: Share, context: Context) -> Tensors:
    """Of equally large architectures the last one's numbers are taken."""
    drawn, shared = context.drawing(derive(context.seed, "shared", asked.draw)), dict[str, Tensor]()
    for arguments in sorted(asked.first_models, key=lambda one: drawn.new_model(one).layout.size)[::-1]:
        shared = dict(grown(shared, drawn.new_model(arguments)))
    return shared
