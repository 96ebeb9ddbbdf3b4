"""`self.log` in a `training_step` whose batch has moved.

Its calls travel with the step's totals, and the rank whose sampler has the batch makes them after the step's passes.
Lightning thus logs and synchronizes the values of the plain script, in the same order.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import AbstractContextManager
from inspect import signature
from itertools import count, product
from typing import Any

import torch
from torch import Tensor

from ripieno.orchestrator.own_loop.balancing.step_division import Batch
from ripieno.orchestrator.own_loop.balancing.step_totals import TEAM, StepTotals
from ripieno.orchestrator.own_loop.frameworks.attribute_replacement import replace_attribute

PREFIX = f"{TEAM}lightning/"
ANY_RANK = -1
MEANS = ("mean", "avg")


def divert_logging(
    module: Any, batch: Batch, totals: StepTotals, find_size: Callable[[], int]
) -> AbstractContextManager[Any]:
    """Enclose `training_step`. A `torchmetrics.Metric` is logged at once, since its state is this rank's."""
    log = module.log
    calls = count()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def record(name: str, value: Any, *args: Any, **kwargs: Any) -> None:
        options = dict(list(signature(log).bind(name, value, *args, **kwargs).arguments.items())[2:])
        if not _can_travel(value, options, is_share=bool(batch.share)):
            log(name, value, *args, **kwargs)
            return
        number = value.detach().float().reshape(()) if isinstance(value, Tensor) else value
        is_mean = options.get("reduce_fx", "mean") in MEANS
        size = options.pop("batch_size", None)
        if batch.share:
            key = json.dumps([batch.row, 0, name, options])
            totals.add_mean(f"{PREFIX}{ANY_RANK}/{key}", number if is_mean else number / batch.mass, batch.mass)
            return
        if size is None and is_mean and options.get("on_epoch"):
            size = find_size()
        key = json.dumps([batch.row, next(calls), name, options | {"batch_size": size}])
        totals.add_mean(f"{PREFIX}{batch.home}/{key}", number, 1.0)

    return replace_attribute(module, "log", record)


def replay_logging(module: Any, own: list[Batch], totals: StepTotals) -> None:
    """Log the values of this rank's batches. Batches that were formed again all get the step's mean."""
    calls = [(json.loads(key), value) for key, value in totals.read_means(f"{PREFIX}{own[0].home}/").items()]
    for (_, _, name, options), value in sorted(calls, key=lambda call: call[0][:2]):
        module.log(name, value, **options)
    for batch, (key, value) in product(own, totals.read_means(f"{PREFIX}{ANY_RANK}/").items()):
        _, _, name, options = json.loads(key)
        module.log(name, value, batch_size=len(batch.indices), **options)


def _can_travel(value: object, options: dict[str, Any], *, is_share: bool) -> bool:
    is_number = isinstance(value, int | float) or (isinstance(value, Tensor) and value.numel() == 1)
    is_simple = all(isinstance(option, int | str | None) for option in options.values())
    is_linear = options.get("reduce_fx", "mean") in (*MEANS, "sum")
    is_local = options.get("enable_graph") or options.get("rank_zero_only")
    return is_number and is_simple and not is_local and (is_linear or not is_share)
