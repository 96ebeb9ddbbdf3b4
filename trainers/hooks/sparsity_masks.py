"""Sparsity patterns in averages and merges, which would otherwise fill in the weights that a hook has pruned."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from ripieno.trainers.hooks.dynamic_sparse_training import select_largest
from ripieno.trainers.hooks.hook_parameter_selection import select_parameters
from ripieno.trainers.hooks.step_hooks import HOOK
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.weights.flat_parameter_layout import BUFFER, PARAMETERS, Layout
from ripieno.trainers.weights.moving_averages import update_ema

UNMASKED = HOOK + "unmasked_average."
"""In the optimizer's state: the prefix of the moving average before it is masked."""


def may_have_masks(task: Task) -> bool:
    return task._compute.hooks.sparse is not None or task._defines_hook("after_step")


def mask_average(average: Tensors, newest: Tensors, task: Task) -> Tensors:
    """Give an average over time the newest version's zeros and its 0/1 buffers, in place."""
    if may_have_masks(task):
        average[PARAMETERS].masked_fill_(newest[PARAMETERS] == 0, 0)
        for name in _list_possible_masks(newest):
            average[name].copy_(torch.where(_is_binary(newest[name]), newest[name], average[name]))
    return average


def update_masked_ema(
    newest: Tensors, previous: Tensors | None, state: Tensors, decay: float, task: Task
) -> tuple[Tensors, Tensors]:
    """Return the masked moving average, and the optimizer's state with the unmasked one.

    The next update starts from the unmasked average, so a weight that is zero for one step keeps its history.

    Args:
        previous: The last result, or None to start a new average.
        state: The optimizer's state after this step. Its unmasked average is overwritten.
    """
    if not may_have_masks(task):
        return update_ema(newest, previous or newest, decay), strip_unmasked_average(state)
    names = [PARAMETERS, *_list_possible_masks(newest)]
    stored = {name: state[UNMASKED + name] for name in names if UNMASKED + name in state}
    average = update_ema(newest, {**previous, **stored} if previous else newest, decay)
    for name, tensor in stored.items():
        tensor.copy_(average[name])
    if added := {UNMASKED + name: average[name].clone() for name in names if name not in stored}:
        state = {**state, **added}
    return mask_average(average, newest, task), state


def strip_unmasked_average(state: Tensors) -> Tensors:
    """Return the optimizer's state without the moving average of a run that this one continues."""
    if UNMASKED + PARAMETERS not in state:
        return state
    return {name: tensor for name, tensor in state.items() if not name.startswith(UNMASKED)}


def mask_merge(layout: Layout, merged: Tensors, sources: Sequence[Tensors], task: Task) -> Tensors:
    """Make merged weights as sparse as the state dicts `sources`, in place.

    A weight that is zero in all sources stays zero. A masked parameter keeps its largest weights, as many as a source
    has on average, and its mask buffers follow. A parameter is masked if `sparse` selects it, if a 0/1 buffer marks its
    zeros, or if it has the same number of zeros in all sources.
    """
    if not may_have_masks(task):
        return merged
    sparse = task._compute.hooks.sparse
    selected = select_parameters(layout, sparse.parameters, "sparse") if sparse else {}
    binary = [name for name in layout.buffers if all(_is_binary(source[name]) for source in sources)]
    generator = torch.Generator().manual_seed(0)
    for number, (piece, weight) in enumerate(zip(layout.pieces, layout.views(merged[PARAMETERS]), strict=True)):
        masks = torch.stack([source[piece.name] != 0 for source in sources])
        if masks.all():
            continue
        buffers = [name for name in binary if _marks_zeros([source[name] for source in sources], masks)]
        if buffers:
            masks = torch.stack([source[buffers[0]] != 0 for source in sources])
        keep, counts = masks.any(0), [int(mask.sum()) for mask in masks]
        if buffers or number in selected or len(set(counts)) == 1:
            keep = select_largest(weight.abs().masked_fill_(~keep, -1), sum(counts) // len(counts), generator)
        weight.masked_fill_(~keep, 0)
        for name in buffers[:1]:
            merged[BUFFER + name].copy_(keep)
            binary.remove(name)
    return merged


def _list_possible_masks(weights: Tensors) -> list[str]:
    return [name for name, t in weights.items() if name.startswith(BUFFER) and t.dim() and t.is_floating_point()]


def _is_binary(tensor: Tensor) -> Tensor:
    return ((tensor == 0) | (tensor == 1)).all()


def _marks_zeros(buffers: Sequence[Tensor], nonzero: Tensor) -> bool:
    """Return whether a buffer of each source has zeros, and has them only where that source's weight is zero."""
    if any(buffer.shape != nonzero.shape[1:] for buffer in buffers):
        return False
    pruned = torch.stack(list(buffers)) == 0
    return bool(pruned.any() and not (pruned & nonzero).any() and nonzero.any())
