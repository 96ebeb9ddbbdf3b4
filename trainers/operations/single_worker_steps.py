"""The steps of a run's only worker on an accelerator, which has no vote to wait for."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from ripieno.trainers.gradient_exchange.gradient_averaging import MeanGradient
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.operations.batch_gradient import GradientParams, make_metrics, require_finite
from ripieno.trainers.tensors.device_transfer import Backlog, read_scalars
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.training_step import BatchResult, TrainingStep, UnreadResult
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

NORM = "norm"


class _Step(NamedTuple):
    request: GradientParams
    result: UnreadResult


class SingleWorkerSteps:
    """The gradients of consecutive steps, whose model stays loaded and whose checks are read late.

    Each step calls `start_gradient` and `take_gradient`, updates the weights in place, and calls `take_metrics`. The
    weights may be used only after `finish`. If either of those two raises, a bad step may have reached them.

    Exact: The gradients of the kind "gradient".
    Cost: One wait for the device in 15 steps. Only the first step and `finish` read all weights to check them.
    """

    def __init__(self, model: FlatModel, context: Context) -> None:
        self._model = model
        self._context = context
        self._is_loaded = False
        self._gradient: tuple[Tensor, frozenset[int]] | None = None
        self._backlog = Backlog[_Step]()
        self._read: list[tuple[_Step, Mapping[str, float]]] = []

    def start_gradient(self, request: GradientParams, weights: Tensors) -> dict[str, float]:
        """Queue a gradient's kernels. Return the metrics of the kind "gradient", with 0 for the loss and the norm."""
        model = self._model
        indices = request.indices(self._context)
        is_first = not (self._is_loaded and model.follow(weights))
        if is_first:
            model.load(weights, share=True)

        self._is_loaded = False  # a pass that fails may have changed the buffers
        step = TrainingStep(model, request, self._context)
        with self._context.randomness(request.chance):
            result = step.start_gradient(indices)
        scalars = dict(result.scalars)
        if is_first:
            scalars[PARAMETERS] = model.find_modified_trained(weights)
        flat, unused = model.take_flat_gradient()
        scalars[NORM] = torch.linalg.vector_norm(flat, dtype=torch.promote_types(flat.dtype, torch.float32))
        self._gradient = flat, unused
        self._is_loaded = True

        self._read += self._backlog.add(_Step(request, result), scalars)
        return make_metrics(step, BatchResult(0.0, result.samples, result.samples), 0.0)

    def take_gradient(self, weights: Tensors, measured: Mapping[str, float]) -> MeanGradient:
        """Return the latest gradient, and give the weights the buffers of its pass."""
        assert self._gradient is not None
        flat, unused = self._gradient
        self._gradient = None
        replaced = self._model.store_buffers(weights)
        if replaced:  # as `load` would do: a buffer that the pass has assigned may still hold its autograd graph
            self._model.load_buffers(replaced)
        return MeanGradient(flat, replaced, unused, measured)

    def take_metrics(self) -> list[dict[str, float]]:
        """Return the loss and norm2 of each step that has been read since the last call.

        Raises:
            NonFinite, ModelChanged, MetricsInvalid, WeightReadLate.
        """
        read = self._read
        self._read = []
        return [self._check(step, values) for step, values in read]

    def finish(self) -> list[dict[str, float]]:
        """Wait for the device, and do as `take_metrics` for all remaining steps."""
        found = self._model.find_modified_frozen()
        self._read += self._backlog.drain()
        metrics = self.take_metrics()
        self._model.require_unmodified(read_scalars(found))
        list(self._model.buffers())  # raises if a pass has added one
        return metrics

    def _check(self, step: _Step, values: Mapping[str, float]) -> dict[str, float]:
        result = step.result.finish(values)
        self._model.require_unmodified(values)
        metrics = {"loss": result.loss, "norm2": values[NORM] ** 2}
        require_finite(metrics, step.request.epoch, step.request.block)
        return metrics
