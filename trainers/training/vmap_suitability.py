"""Estimates of whether a model's clients should be trained with `vmap`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch.utils.flop_counter import FlopCounterMode

from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import run_batch_backward
from ripieno.trainers.training.vmap_forward_backward import (
    MAX_VMAP_ELEMENTS,
    ClientNeeded,
    check_vmap,
    forbid_client,
    should_vmap,
    stack_batches,
)
from ripieno.trainers.training.vmap_side_effects import forbid_assignments
from ripieno.trainers.training.worker_context import Context

MAX_ELEMENTS = MAX_VMAP_ELEMENTS // 4
MAX_STEP_FLOPS = 3e6
"""About a quarter of the step at which vmap stops being faster on a CPU."""


def gains_from_vmap(context: Context, arguments: Mapping[str, Any], batch_size: int) -> bool:
    """Return whether the model can be vectorized, and is so small that overhead takes most of a step's time."""
    if context.outline(arguments).layout.size > MAX_ELEMENTS:
        return False
    model = context.new_model(arguments)
    model.module.train()
    if not should_vmap(model, context):
        return False
    samples = torch.arange(min(batch_size, context.samples(Split.TRAIN)))
    try:
        with context.randomness(), forbid_client():
            with FlopCounterMode(display=False) as counter:
                run_batch_backward(context.task, model.module, context.batch(Split.TRAIN, samples), len(samples))
            if counter.get_total_flops() > MAX_STEP_FLOPS:
                return False
            stack_batches(context, Split.TRAIN, samples.split(1))  # fails if the samples differ in shape
            with forbid_assignments(context.task, model.module):
                check_vmap(context, model, Split.TRAIN, samples)
    except Exception, ClientNeeded:  # the user's code may raise anything
        return False
    return True
