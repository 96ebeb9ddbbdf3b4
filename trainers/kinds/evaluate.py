"""The task's metrics over a part of a split."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from operator import call
from typing import Any, Protocol

import msgspec
import torch
from torch import Tensor, nn

from trainers.errors import TrainersError
from trainers.kinds.flips import NEGATIVE_FLIPS, negative_flips
from trainers.kinds.kind import Json, Outputs
from trainers.models.flat import FlatModel
from trainers.numbers.tensors import Tensors
from trainers.tasks.collected import LOST, SAMPLES, WEIGHT, Collected, summarises
from trainers.tasks.losses import Lost, loss_of
from trainers.tasks.split import Split
from trainers.training.context import Context


class Evaluate(msgspec.Struct, frozen=True):
    """`count` >= 1 samples of `split` from sample `start` >= 0 on. model: see Init.

    drawn: >= 1, only so many samples of the split are meant, which are drawn from the run's seed; null: all.
    before: arguments of the model that input "before" has the weights of.
    """

    split: Split
    start: int
    count: int
    model: dict[str, Any]
    drawn: int | None = None
    before: dict[str, Any] | None = None


def evaluate(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Input "weights". Metrics: the means that the task's metrics make over these samples; weight.NAME, of each that
    does not weigh as many as there are samples; samples; what `Context.likeness` says of the split; and with an input
    "before", another model, how many of the samples are `negative_flips` from that one to this.

    Output "collected", where the task makes figures of a whole split: what `summarise` needs of this part.
    Raises:
        WeightsMismatch: the weights are another model's. FiguresInvalid: what the task returns cannot be counted.
        SamplesMissing: this machine has other data.
    """
    asked = msgspec.convert(params, Evaluate)
    model = context.model(asked.model)
    model.load(inputs["weights"])
    span = context.span(asked.split, asked.start, asked.count)
    samples = span if asked.drawn is None else context.drawn(asked.split, asked.drawn)[span.start : span.stop]
    collected = collect(model, asked.split, samples, context)
    if asked.before is not None:
        models = (asked.before, inputs["before"]), (asked.model, inputs["weights"])
        collected.count(NEGATIVE_FLIPS, negative_flips(*models, asked.split, samples, context))
    return evaluated(collected, asked, context)


def evaluated(collected: Collected, asked: Evaluate, context: Context) -> Outputs:
    """The answer, of what was collected of all samples that were asked for."""
    weights = {WEIGHT + name: weight for name, weight in collected.unusual_weights().items()}
    weights |= {LOST: 1.0} if collected.lost else {}
    outputs = {"collected": collected.value()} if summarises(context.task) else {}
    return outputs, {**collected.means(), **weights, **context.likeness(asked.split), SAMPLES: float(asked.count)}


def validated(
    model: FlatModel, weights: Tensors, samples: range, context: Context, wanted: str | None
) -> dict[str, float]:
    """All figures of these weights on samples of the validation split, each as validation_<name>.

    Of a part of the split a summary may be impossible, without every class, say: then there are the means alone.
    wanted: see `Collected.figures`.
    """
    model.load(weights)
    return validation_figures(collect(model, Split.VALIDATION, samples, context), context, wanted)


def validation_figures(collected: Collected, context: Context, wanted: str | None) -> dict[str, float]:
    """See `validated`; of what was collected there."""
    try:
        figures = collected.figures(context.task, wanted)
    except TrainersError:
        raise
    except Exception:
        if collected.samples == context.samples(Split.VALIDATION):
            raise
        figures = collected.means()
    return {f"validation_{name}": figure for name, figure in figures.items()}


class Evaluated(Protocol):
    """A model that has its weights."""

    @property
    def module(self) -> nn.Module: ...


def collect(
    model: Evaluated,
    split: Split,
    samples: range | Tensor,
    context: Context,
    collected: Collected | None = None,
    within: Callable[[Callable[[], Any]], Any] = call,
) -> Collected:
    """What the task's metrics say of the model as it is, in eval mode, on these samples of a split, in batches.

    It ends at a batch whose outputs are beyond arithmetic. collected: what this is added to; None: nothing.
    within: calls what it is given, for each batch.
    Raises:
        FiguresInvalid.
    Memory: one batch's forward pass, and the rows that the task returns of each sample.
    """
    collected = Collected() if collected is None else collected
    if isinstance(samples, range):
        samples = torch.arange(samples.start, samples.stop, samples.step)
    with context.judging():
        model.module.eval()
        for size, batch in context.batches(split, samples):
            try:
                figures = within(partial(context.task.metrics, model.module, batch))
            except Exception as error:
                if not _beyond_arithmetic(error, partial(within, partial(loss_of, context.task, model.module, batch))):
                    raise
                collected.lost = True
                return collected
            collected.add(figures, size)
    collected.require_summary(context.task)
    return collected


def _beyond_arithmetic(error: Exception, loss: Callable[[], Lost]) -> bool:
    """Whether this was raised for what the model's outputs are, too large to compute with or no numbers: scikit-learn
    refuses those, and math.exp of a large loss overflows."""
    if isinstance(error, OverflowError):
        return True
    with suppress(Exception):
        return not bool(loss().mean.isfinite())
    return False
