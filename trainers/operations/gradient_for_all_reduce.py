"""The kind "gradient" for the collective exchange: it stays on the device and is handed over during backward."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from math import isfinite

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from ripieno.trainers.devices import Stopwatch
from ripieno.trainers.errors import Interrupted, OverlapUnsafe
from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.operations.batch_gradient import (
    GradientParams,
    make_metrics,
    require_finite,
)
from ripieno.trainers.operations.search.autohas_subnet_rewards import select_subnet
from ripieno.trainers.tensors.deterministic_sums import sum_squares
from ripieno.trainers.tensors.device_transfer import Scalar, read_scalars
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.training_step import (
    BatchResult,
    TrainingStep,
    match_divisor,
)
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.weight_checksums import WeightChecksums


def stream_gradient(
    request: GradientParams,
    weights: Tensors,
    context: Context,
    gradient: LocalGradient,
    announce: Callable[[Mapping[str, float]], None] | None = None,
    between_parameters: Callable[[], object] = lambda: None,
    checksums: WeightChecksums | None = None,
) -> dict[str, float]:
    """Compute the gradient of one block of data into `gradient`.

    Args:
        request: The parameters of the kind "gradient".
        weights: The replica's weights, which the model uses without a copy; see `FlatModel.load`. They are stepped in
            place only after `gradient.dropped` is set.
        context: The work item's context.
        gradient: Receives the result.
        announce: Called with the loss and the sample count when the last backward pass begins. From then on each
            parameter's gradient is published as soon as it is final. None, or float16, whose pass may have to be
            repeated at a smaller loss scale: everything is published at the end.
        between_parameters: Called before each such publication.
        checksums: The replica's, which the check for modified weights then shares.
    Returns:
        The metrics of the kind "gradient". On an accelerator, a gradient that was announced has no norm2 yet, and is
        checked by `LocalGradient.verify`.
    Raises:
        OverlapUnsafe: A published gradient changed afterwards. Otherwise as the kind "gradient".
    Exact: The same bits as the kind "gradient".
    Cost: One wait for the device.
    """
    model, indices = context.model(request.model), request.indices(context)
    publisher = _Publisher(model, gradient, between_parameters)
    step = TrainingStep(model, request, context, interruptible=True)
    step.measure = partial(_measure, model, weights, rough=request.rough_norm)
    stopwatch: Stopwatch | None = None  # started by the announcement

    def before_last_backward(result: BatchResult, divisor: Scalar | None) -> None:
        nonlocal stopwatch
        if announce is not None and isfinite(result.loss):
            publisher.register_hooks(hooks, divisor)
            announce(rewards | make_metrics(step, result, 0.0))
            stopwatch = Stopwatch(context.device)

    def verify(checked: LocalGradient, values: Mapping[str, float]) -> None:
        if not checked.dropped:
            model.require_unmodified(values)
        require_finite({"loss": result.loss, "norm2": values["norm2"]}, request.epoch, request.block)
        checked.metrics = {"norm2": values["norm2"], **({"backward_s": stopwatch.read_s()} if stopwatch else {})}

    step.before_last = before_last_backward if announce is not None and step.precision != "float16" else None
    model.load(weights, share=True, sums=checksums.sum_parameters(weights, model.layout) if checksums else None)
    rewards = select_subnet(request.subnet, model, context)
    with context.randomness(request.chance), ExitStack() as hooks:
        try:
            result = step.compute_gradient(indices)
        finally:
            step.before_last = None  # breaks a reference cycle
    scalars = result.measured or step.measure()
    buffers, tensors = {name: buffer.clone() for name, buffer in model.buffers()}, model.take_gradients()
    postponed = stopwatch is not None and context.device.type != "cpu"
    values = {"norm2": 0.0} if postponed else read_scalars(scalars)
    if stopwatch is not None:
        stopwatch.stop()
    if postponed:
        gradient.unread, gradient.verify = scalars, verify
        model.postpone_check()
    else:
        verify(gradient, values)
    publisher.require_unchanged(tensors)
    gradient.finish(tensors, buffers)
    return rewards | make_metrics(step, result, values["norm2"])


class _Publisher:
    """Publishes each parameter's gradient as soon as the backward pass has computed it."""

    def __init__(self, model: FlatModel, gradient: LocalGradient, between_parameters: Callable[[], object]) -> None:
        self._model, self._gradient, self._between_parameters = model, gradient, between_parameters
        self._published: dict[int, tuple[Tensor, int]] = {}  # each tensor and its expected final version

    def register_hooks(self, hooks: ExitStack, divisor: Scalar | None) -> None:
        """Publish the gradients, divided by `divisor` if there is one, until `hooks` is closed."""
        handles: list[RemovableHandle] = []
        hooks.callback(_remove_hooks, handles)
        for number, parameter in self._model.trained.items():
            handles.append(parameter.register_post_accumulate_grad_hook(partial(self._publish, number, divisor)))

    def require_unchanged(self, final: Sequence[Tensor | None]) -> None:
        """Raise OverlapUnsafe unless the published gradients are the `final` ones."""
        for number, (tensor, version) in self._published.items():
            if final[number] is not tensor or tensor._version != version:
                raise OverlapUnsafe(self._model.layout.pieces[number].name)

    def _publish(self, number: int, divisor: Scalar | None, parameter: Tensor) -> None:
        self._between_parameters()
        if self._gradient.dropped:
            raise Interrupted(0, 1)
        if number not in self._published and (tensor := parameter.grad) is not None:
            self._published[number] = tensor, tensor._version + (divisor is not None)
            if divisor is not None:
                tensor = torch.div(tensor, match_divisor(divisor, tensor), out=torch.empty_like(tensor))
            self._gradient.publish(number, tensor)


def _remove_hooks(handles: Sequence[RemovableHandle]) -> None:
    for handle in handles:
        handle.remove()


def _measure(model: FlatModel, weights: Tensors, *, rough: bool) -> dict[str, Scalar]:
    """Return the gradient's squared norm and the checks for modified weights, without waiting for the device."""
    gradients = [parameter.grad for parameter in model.trained.values() if parameter.grad is not None]
    norm2 = sum_squares([gradient for gradient in gradients if not gradient.is_sparse], rough=rough)
    return {**model.find_modified(weights), "norm2": norm2}
