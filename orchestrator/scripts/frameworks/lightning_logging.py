"""`self.log` in a `training_step` whose batch has moved.

Its calls travel with the step's totals, and the rank whose sampler has the batch makes them after the step's passes.
Lightning thus logs and synchronizes the values of the plain script.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from inspect import signature
from itertools import count, product
from typing import Any

import torch
from torch import Tensor

from ripieno.orchestrator.scripts.balancing.step_division import Batch
from ripieno.orchestrator.scripts.balancing.step_totals import TEAM, StepTotals
from ripieno.orchestrator.scripts.frameworks.attribute_replacement import replace_attribute

PREFIX = f"{TEAM}lightning/"
SHARED = f"{PREFIX}any/"
MEANS = ("mean", "avg")
SIGNS = {"max": 1, "min": -1}


def divert_logging(
    module: Any, batch: Batch, totals: StepTotals, find_size: Callable[[], int], usual_size: int | None
) -> AbstractContextManager[Any]:
    """Enclose `training_step`. A `torchmetrics.Metric` is logged at once, since its state is this rank's.

    Args:
        usual_size: The loader's. Scripts often pass it as a constant `batch_size`, which a new batch does not have.
    """
    log = module.log
    if not getattr(log, "__module__", "").startswith(("lightning.", "pytorch_lightning.")):  # it may add options
        return nullcontext()
    calls = count()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def record(name: str, value: Any, *args: Any, **kwargs: Any) -> None:
        options = dict(list(signature(log).bind(name, value, *args, **kwargs).arguments.items())[2:])
        if not _can_travel(value, options):
            log(name, value, *args, **kwargs)
            return
        number = value.detach().float().reshape(()) if isinstance(value, Tensor) else value
        reduction = options.get("reduce_fx", "mean")
        size = options.pop("batch_size", None)
        if size is None and reduction in MEANS and options.get("on_epoch"):
            size = find_size()
        if not batch.share:
            key = json.dumps([batch.row, name, next(calls), options | {"batch_size": size}])
            totals.add_mean(f"{PREFIX}{batch.home}/{key}", number, 1.0)
            return
        key = SHARED + json.dumps([name, options])
        if reduction in MEANS:
            weight: float = len(batch.indices) if size in (None, usual_size) else size
            if "loss" in name or getattr(value, "requires_grad", False):  # a part may be weighted by its labels
                weight *= batch.mass / sum(mass for _, mass in batch.samples)
            totals.add_mean(key, number, weight)
        elif reduction in SIGNS:
            totals.add_maximum(key, float(number) * SIGNS[reduction])
        else:
            totals.add(key, number)

    return replace_attribute(module, "log", record)


def replay_logging(module: Any, own: list[Batch], totals: StepTotals, batches: int) -> None:
    """Log the values of this rank's batches. If the step's `batches` were formed again, each gets an equal part."""
    calls = [(json.loads(key), value) for key, value in totals.read_means(f"{PREFIX}{own[0].home}/").items()]
    for (_, name, _, options), value in sorted(calls, key=lambda call: call[0][:3]):
        module.log(name, value, **options)
    for _, (key, value, size) in product(own, sorted(_list_shared(totals, batches))):
        name, options = json.loads(key)
        module.log(name, value * SIGNS.get(options.get("reduce_fx"), 1), batch_size=size, **options)


def _list_shared(totals: StepTotals, batches: int) -> Iterator[tuple[str, float, float]]:
    """Yield the key, the value and the size for one batch of a step that was formed again."""
    sizes = totals.read_masses(SHARED)
    yield from ((key, mean, sizes[key] / batches) for key, mean in totals.read_means(SHARED).items())
    yield from ((key, total / batches, 1) for key, total in totals.read_sums(SHARED).items())
    yield from ((key, extreme, 1) for key, extreme in totals.read_maxima(SHARED).items())


def _can_travel(value: object, options: dict[str, Any]) -> bool:
    is_number = isinstance(value, int | float) or (isinstance(value, Tensor) and value.numel() == 1)
    is_simple = all(isinstance(option, int | str | None) for option in options.values())
    is_known = options.get("reduce_fx", "mean") in (*MEANS, *SIGNS, "sum")
    is_local = options.get("enable_graph") or options.get("rank_zero_only")
    return is_number and is_simple and is_known and not is_local
