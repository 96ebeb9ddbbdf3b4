"""Per-sample gradients from one pass with `vmap`, in which the task's loss sees each sample as a batch of one."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch._C import _functorch
from torch.func import functional_call, vmap
from torch.nn.functional import embedding, linear
from torch.overrides import TorchFunctionMode

from ripieno.trainers.errors import NotVectorizable
from ripieno.trainers.mixed_precision import autocast
from ripieno.trainers.training.clipped_gradient_sum import GradientBlock, SampleGradients
from ripieno.trainers.training.training_step import TrainingStep
from ripieno.trainers.training.vmap_forward_backward import LossModule
from ripieno.trainers.training.vmap_side_effects import forbid_assignments

_GET_REQUIRES_GRAD = Tensor.requires_grad.__get__  # type: ignore[attr-defined]  # a descriptor, typed as a bool


def compute_sample_gradients(
    step: TrainingStep, batches: Any, samples: int, randomness: Literal["different", "same"] = "different"
) -> SampleGradients:
    """Return the gradients of stacked batches of one sample, whose tensors are [samples, 1, …].

    Each sample has its own view of the parameters, so neither a layer nor the loss can mix samples.

    Raises:
        NotVectorizable, or whatever torch or the user's code raises about batched tensors.
    """
    parameters = step.parameters
    model = step.model
    task = step.context.task
    if any(parameter._backward_hooks or parameter._post_accumulate_grad_hooks for parameter in parameters):
        raise NotVectorizable("a parameter has a gradient hook")
    names = [f"module.{piece.name}" for piece in model.layout.pieces]
    views = [parameter.detach().expand(samples, *parameter.shape).requires_grad_() for parameter in parameters]
    probes = {
        number: parameter.new_zeros(samples, len(parameter)).requires_grad_()
        for number, parameter in enumerate(parameters)
        if parameter.dim() == 2
    }

    def compute_loss(views: list[Tensor], probes: dict[int, Tensor], batch: Any) -> tuple[Any, dict[int, Tensor]]:
        rules = _SampleRules(parameters, views, probes)
        loss_module = LossModule(task, model.module)
        with rules:
            return functional_call(loss_module, dict(zip(names, views, strict=True)), (batch, 1)), rules.inputs

    with warnings.catch_warnings(), forbid_assignments(task, model.module):
        warnings.filterwarnings("ignore", "There is a performance drop")  # torch then loops over that operator alone
        with autocast(step.precision, step.context.device):
            (losses, weights), inputs = vmap(compute_loss, randomness=randomness)(views, probes, batches)
        leaves = [*parameters, *views, *probes.values()]
        found = dict(zip(leaves, torch.autograd.grad(losses.sum(), leaves, allow_unused=True), strict=True))
    if any(found[parameter] is not None for parameter in parameters):
        raise NotVectorizable("the loss reaches a parameter through a reference outside its module")
    blocks, start = [], 0
    for number, view in enumerate(views):
        dense = found.pop(view)
        rows = found[probes[number]] if number in inputs else None
        if dense is not None:
            if rows is not None:  # a tied or reused matrix
                dense = dense.addcmul(rows[:, :, None], inputs[number][:, None])
            blocks.append(GradientBlock(start, dense.reshape(samples, -1)))
        elif rows is not None:
            blocks.append(GradientBlock(start, rows, inputs[number]))
        start += parameters[number].numel()
    return SampleGradients(losses.detach().reshape(samples), weights.detach().reshape(samples), blocks)


class _SampleRules(TorchFunctionMode):
    """The few functions that plain `vmap` would compute slowly, or unlike a pass over one sample.

    If a linear layer gets one row, its weight's gradient is the outer product of its output's gradient and that row
    (Goodfellow 2015, arXiv:1510.01799), and need not be stored. A probe is a tensor of zeros that is added to the
    output to receive its gradient. Autograd handles every further use of the weight.

    Attributes:
        inputs: Those rows, by the weight's index in the layout.
    """

    def __init__(self, parameters: Sequence[nn.Parameter], views: Sequence[Tensor], probes: dict[int, Tensor]) -> None:
        super().__init__()
        self.inputs: dict[int, Tensor] = {}
        self._parameters = parameters
        self._probes = probes
        self._unused = {id(views[number]): number for number in probes}
        self._level = _functorch.maybe_current_level()

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        if func is linear and not kwargs:
            return self._apply_linear(*args)
        if func is embedding:
            return _look_up_rows(*args, **kwargs or {})
        if func == _GET_REQUIRES_GRAD and _functorch.is_batchedtensor(args[0]):  # which would always answer False
            return _functorch.get_unwrapped(args[0]).requires_grad
        return func(*args, **kwargs or {})

    def _apply_linear(self, inputs: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
        is_nested = _functorch.maybe_current_level() != self._level  # the loss has its own `torch.func` transform
        if is_nested or id(weight) not in self._unused or inputs.numel() != weight.shape[1]:
            return linear(inputs, weight, bias)
        number = self._unused.pop(id(weight))
        self.inputs[number] = inputs.detach().flatten().to(weight.dtype, copy=True)
        outputs = linear(inputs, self._parameters[number].detach())
        offset = self._probes[number] if bias is None else self._probes[number] + bias
        return outputs + offset.to(outputs.dtype)


def _look_up_rows(indices: Tensor, weight: Tensor, *, padding_idx: int | None, **options: Any) -> Tensor:
    """Compute `embedding`. Its rule for `vmap` joins the samples' tables, and so misses padding and invalid indices."""
    if options["max_norm"] is not None or options["scale_grad_by_freq"] or options["sparse"]:
        raise NotVectorizable("an embedding has max_norm, scale_grad_by_freq or sparse")
    if not _functorch.is_batchedtensor(weight):
        return embedding(indices, weight, padding_idx)
    column = indices.reshape(-1, 1).long()
    rows = weight.gather(0, column.expand(-1, weight.shape[1]))
    if padding_idx is not None:
        rows = torch.where(column == padding_idx % len(weight), rows.detach(), rows)
    return rows.view(*indices.shape, weight.shape[1])
