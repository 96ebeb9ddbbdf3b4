"""The training step of every verb.

It has two halves: `start_gradient` and `apply_gradient`. `run` repeats both over the batches that the caller supplies.
Multi-process workers and DP-SGD override only how a gradient is obtained. In `train`, whose weights are one flat
tensor, `update_flat_weights` in `trainers/operations/flat_weight_update.py` takes the place of `apply_gradient`.

On a GPU, both halves only queue kernels. Reading any value from it would make the host wait until the queue is empty,
and the GPU would then idle while the host loads the next batch. A step's loss and weight therefore stay on the device,
as an `UnreadResult`, and are read several steps later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property, partial
from math import inf, isfinite
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn, optim

from ripieno._shared.loss_scale import INITIAL_SCALE, LossScale
from ripieno._shared.pass_sizes import TRAINING
from ripieno.trainers.errors import Interrupted, ModelUnsupported, WeightReadLate
from ripieno.trainers.mixed_precision import autocast
from ripieno.trainers.models.supernet_module import Supernet
from ripieno.trainers.optimizing.optimizer_construction import set_options, step_once
from ripieno.trainers.rng_seeding import restore_rngs, save_rngs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import start_loss
from ripieno.trainers.tasks.metrics import check_weight
from ripieno.trainers.tensors.device_transfer import Backlog, Scalar, read_scalars
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.batch_cutting import BatchCutter, split_plainly
from ripieno.trainers.training.dataset_costs import is_machine_fault
from ripieno.trainers.training.linear_means import WeightCheck
from ripieno.trainers.training.pass_weighting import PassWeights, weigh_training_passes
from ripieno.trainers.training.rebatch_choice import prepare_training_cutter
from ripieno.trainers.training.training_loop_options import TrainOptions
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import Layout

if TYPE_CHECKING:
    from ripieno.trainers.hooks.step_hooks import LoopHooks

LOSS, WEIGHT, LEAST_WEIGHT, OVERFLOW = "loss", "weight", "least_weight", "overflow"
"""Names of a step's scalars."""

SCALER = "hook.loss_scale"
"""The name of the loss scaler's state among the tensors that are stored with the optimizer's."""


class BackwardOptions(TrainOptions, frozen=True, kw_only=True):
    """The options in `train`, where the engine keeps the `loss_scale`."""

    loss_scale: float = 1.0


class TrainedModel(Protocol):
    """A model whose weights are loaded, in one process or in several."""

    module: nn.Module
    layout: Layout

    @property
    def trained(self) -> dict[int, nn.Parameter]: ...
    def buffers(self) -> Iterator[tuple[str, Tensor]]: ...
    def load_buffers(self, weights: Tensors) -> None: ...


class Batch(NamedTuple):
    """The input of one step.

    Attributes:
        indices: The samples.
        progress: The fraction of the training that is done after the step, for hooks.
        scheduled: The optimizer options that the schedule sets.
        seed_id: The work id that seeds the RNGs. None continues them.
    """

    indices: Tensor
    progress: float = 1.0
    scheduled: Mapping[str, Any] | None = None
    seed_id: int | None = None


class BatchResult(NamedTuple):
    """A batch's mean loss, its weight among batches (usually its size), its size, and `measure`'s values."""

    loss: float
    weight: float
    samples: int
    measured: Mapping[str, float] = {}


class UnreadResult(NamedTuple):
    """A `BatchResult` whose numbers may still be on the device.

    Attributes:
        scalars: The loss, the weight and the measured values. With `LEAST_WEIGHT`, the backward passes ran before the
            weights of their micro-batches were known.
    """

    scalars: Mapping[str, Scalar]
    samples: int

    @classmethod
    def from_numbers(cls, loss: float, weight: float, samples: int) -> UnreadResult:
        return cls({LOSS: loss, WEIGHT: weight}, samples)

    @property
    def may_be_finite(self) -> bool:
        loss = self.scalars[LOSS]
        return isinstance(loss, Tensor) or isfinite(loss)

    def finish(self, values: Mapping[str, float]) -> BatchResult:
        """Return the result, given the values of `scalars`. Raises MetricsInvalid, WeightReadLate."""
        measured = dict(values)
        # The mean over no target is NaN, and so may be the gradient that its backward pass has left.
        if not check_weight("Task.loss", measured.pop(LEAST_WEIGHT, 1.0)):
            raise WeightReadLate
        loss = measured.pop(LOSS)
        weight = check_weight("Task.loss", measured.pop(WEIGHT))
        return BatchResult(loss, weight, self.samples, measured)


def combine_results(results: Iterable[BatchResult]) -> BatchResult:
    """Return the weighted mean loss, which is 0 without weight, and the total weight and size."""
    total = 0.0
    weight = 0.0
    samples = 0
    for result in results:
        total += result.loss * result.weight
        weight += result.weight
        samples += result.samples
    return BatchResult(total / weight if weight else 0.0, weight, samples)


class TrainingStep:
    """Training of a loaded model, in place. Weights and gradients keep the model's dtype at any precision.

    Args:
        optimizer: Not needed for the gradient.
        proximal: FedProx's μ: each gradient gets μ times the parameter's distance from its present value added.
        correction: A constant term for each parameter's gradient, such as SCAFFOLD's c - cᵢ.
        interruptible: Raise Interrupted between micro-batches if the work item is canceled.
    Attributes:
        change_batch: Applied to each batch before its forward pass.
        measure: Starts further scalars after the backward pass. They are read from the device together with the loss.
        before_last: Called before the last backward pass, with the result and the divisor that the gradients will get,
            if any. `measure` is then not called.
        may_cut: False keeps the plain micro-batches, whatever `rebatch` says.
        scale: The loss scale of the latest gradient.
    Exact: In float32 and in one pass, the bits of `zero_grad, loss.backward(), clip_grad_norm_, step`.
    """

    def __init__(
        self,
        model: TrainedModel,
        options: TrainOptions,
        context: Context,
        optimizer: optim.Optimizer | None = None,
        hooks: LoopHooks | None = None,
        *,
        split: Split = Split.TRAIN,
        proximal: float = 0.0,
        correction: Sequence[Tensor] = (),
        interruptible: bool = False,
    ) -> None:
        self.model = model
        self.options = options
        self.context = context
        self.optimizer = optimizer
        self.hooks = hooks
        self.interruptible = interruptible
        self.parameters = list(model.trained.values())
        self.step_optimizer: Callable[[optim.Optimizer], None] = step_once
        self.change_batch: Callable[[Any], Any] = lambda batch: batch
        self.measure: Callable[[], Mapping[str, Scalar]] = dict
        self.before_last: Callable[[BatchResult, Scalar | None], None] | None = None
        self._split = split

        self._proximal = proximal
        self._correction = correction
        self._anchors = [parameter.detach().clone() for parameter in self.parameters] if proximal else []

        compute = context.task._compute
        self.may_cut = compute.rebatch is not None and split is Split.TRAIN
        self._cutters: dict[int, BatchCutter | None] = {}  # by the samples of a plain pass
        self._is_size_fixed = (options.micro_batch_size or 0) >= options.batch_size

        # Only `train` has a precision among its own options.
        self.precision = compute.precision if options.precision == "float32" else options.precision
        self._scales_loss = self.precision == "float16"
        self.scale = INITIAL_SCALE if self._scales_loss else 1.0
        if isinstance(options, BackwardOptions):
            self.scale = options.loss_scale
        self._scaler = LossScale(self.scale)

    # -- The loop -----------------------------------------------------------------------------------------------------

    def run(self, batches: Iterable[Batch]) -> Iterator[BatchResult]:
        """Take one step per batch, and yield the results up to the first non-finite loss.

        On a GPU, the results lag up to 16 steps behind. So end the training through `batches`, and not by leaving the
        loop; and after a non-finite loss, discard the model's weights.

        Cost: One wait for the device in 15 steps. In float16, one in each.
        """
        for unread, values in self._take_steps(batches):
            result = self._finish(unread, values)
            yield result
            if not isfinite(result.loss):
                break
        self.zero_grad()

    def _take_steps(self, batches: Iterable[Batch]) -> Iterator[tuple[UnreadResult, Mapping[str, float]]]:
        assert self.optimizer is not None
        backlog = Backlog[UnreadResult]()
        try:
            for batch in batches:
                if batch.scheduled:
                    set_options(self.optimizer, batch.scheduled)
                with nullcontext() if batch.seed_id is None else self.seed_rngs(batch.seed_id):
                    unread = self.start_gradient(batch.indices)
                    if unread.may_be_finite:
                        self.apply_gradient(batch.progress)
                yield from backlog.add(unread, unread.scalars)
        except Exception as error:
            # The user's code may have failed on the weights that an unread NaN has left. `run` then ends at that NaN.
            if not isinstance(error, torch.AcceleratorError):
                yield from backlog.drain()
            raise
        yield from backlog.drain()

    def _finish(self, unread: UnreadResult, values: Mapping[str, float]) -> BatchResult:
        try:
            return unread.finish(values)
        except WeightReadLate:
            self.context.division.forbid_late_weights()  # the work item starts again
            raise

    def _read(self, unread: UnreadResult) -> BatchResult:
        return self._finish(unread, read_scalars(unread.scalars))

    # -- The gradient -------------------------------------------------------------------------------------------------

    def compute_gradient(self, indices: Tensor) -> BatchResult:
        """Call `start_gradient`, and wait for its result."""
        return self._read(self.start_gradient(indices))

    def start_gradient(self, indices: Tensor) -> UnreadResult:
        """Set `.grad` to the gradient of the mean loss on these samples, or to None if their weight is 0.

        Raises:
            Interrupted, MetricsInvalid.
        """
        if not self._scales_loss:
            return self._accumulate(indices)
        # Unlike GradScaler, we skip no batch. One that overflows is repeated at half the scale, from the same state.
        self.scale = self._scaler.scale
        rngs = save_rngs(self.context.device)
        buffers = {name: buffer.clone() for name, buffer in self.model.buffers()}
        while True:
            unread = self._accumulate(indices)
            values = read_scalars(unread.scalars)
            result = self._finish(unread, values)
            if not result.measured[OVERFLOW] or not isfinite(result.loss) or self.scale <= 1:
                break
            self.scale /= 2
            self.model.load_buffers(buffers)
            restore_rngs(rngs, self.context.device)
        self._scaler.record_step(self.scale)
        return UnreadResult(values, unread.samples)

    def _accumulate(self, indices: Tensor) -> UnreadResult:
        """Divide the batch into micro-batches, and run them."""
        self.zero_grad()
        division = self.context.division
        ranks = self.context.ranks
        samples = ranks.count_largest_share(len(indices)) if ranks else len(indices)
        size = division.plan_training(samples, self.options.micro_batch_size, is_fixed=self._is_size_fixed)
        try:
            cutter = self._choose_cutter(len(indices), size) if self.may_cut else None
            parts = self.context.split_step(indices, size, cutter)

            # The user has not agreed to passes that a lack of memory forces, so they must give the whole batch's loss.
            is_forced = size != self.options.micro_batch_size and division.is_compared(TRAINING)
            weights = None
            if is_forced and len(split_plainly(indices, size, ranks)[0]) > 1:
                weights = self._weigh_passes(indices)

            # Outside `train`, passes by length are a default, so a batch that they do not suit runs plainly instead.
            if weights is None and cutter and cutter.fixed is not None and len(parts) > 1:
                try:
                    return self._run_passes(indices, parts, WeightCheck() if cutter.is_traced else None)
                except Exception as error:  # the user's code may also need a sample that a pass lacks
                    if isinstance(error, Interrupted | ModelUnsupported | WeightReadLate) or is_machine_fault(error):
                        raise
                self.zero_grad()
                parts = self.context.split_step(indices, size)
            return self._run_passes(indices, parts, weights)
        except Exception as error:
            division.shrink_training(error, self.model.module, is_fixed=self._is_size_fixed)
            raise

    def _run_passes(
        self, indices: Tensor, parts: Sequence[Tensor], weights: PassWeights | WeightCheck | None
    ) -> UnreadResult:
        """Run the forward and backward pass of each micro-batch."""
        shares = self._make_shares(indices, len(parts))
        forward = self._cached_forward or self._forward
        announced = None
        for number, part in enumerate(parts):
            if self.interruptible and self.is_interrupted():
                self.zero_grad()
                raise Interrupted(number, len(parts))
            size = part.numel()
            if not size:
                part = indices[:1]  # a rank without samples must still join the other ranks' collectives

            if weights is None:
                loss, weight = forward(part)
                reported = None
            else:
                loss, weight, reported = weights.run_loss(partial(forward, part))
            share = shares.add(loss, weight, size, reported)
            if share is None:
                continue

            if self.before_last is not None and number == len(parts) - 1:
                announced = self._read(shares.summarize())
                self.before_last(announced, self._find_divisor(shares))
            factor = share * self.scale
            self._backward(loss if _is_one(factor) else loss * factor)

        if (divisor := self._find_divisor(shares)) is not None:
            self._divide(divisor)
        if announced is not None:
            return UnreadResult.from_numbers(announced.loss, announced.weight, announced.samples)
        overflow = self._scales_loss and self._find_overflow()
        return shares.summarize({**self.measure(), OVERFLOW: overflow})

    def _find_divisor(self, shares: Shares) -> Scalar | None:
        divisor = shares.total * self.scale
        return None if _is_one(divisor) else divisor

    def _choose_cutter(self, samples: int, micro_batch_size: int | None) -> BatchCutter | None:
        """Return what groups the samples by length, if that leaves the gradient unchanged."""
        options = self.context.task._compute.rebatch
        assert options is not None
        batch_size = self.options.batch_size
        if samples > batch_size + 1 and options.model is None:
            return None  # the comparison would not cover a batch of this size
        rows = min(micro_batch_size or batch_size, batch_size)
        if rows not in self._cutters:
            is_cached = self._cached_forward is not None
            cutter = prepare_training_cutter(self.context, self.model.module, rows, options, is_cached=is_cached)
            self._cutters[rows] = cutter
        self.context.cuts.latest = self._cutters[rows]
        return self._cutters[rows]

    def _weigh_passes(self, indices: Tensor) -> PassWeights | None:
        """Return the weights of passes that a lack of memory has forced, or None for the task's own."""
        return weigh_training_passes(
            self.context,
            self._get_module(),
            self._split,
            indices,
            self._forward,
            fix="Set micro_batch_size: {size} to train on such passes, or give the worker more memory",
            has_gradients=not self._scales_loss,  # which would need the loss scale
            keeps_weights=self.options.micro_batch_size is not None,
        )

    @cached_property
    def _cached_forward(self) -> Callable[[Tensor], tuple[Tensor, Scalar]] | None:
        """`_forward` without the frozen blocks, if their output can be reused."""
        if type(self)._forward is not TrainingStep._forward:
            return None
        run = self.context.frozen_cache.wrap_loss(self.context, self.model.module, self._split, self.precision)
        if run is None:
            return None
        change = self.change_batch
        load = self._load_batch
        return lambda indices: run(change(load(indices)), indices)

    # -- The update ---------------------------------------------------------------------------------------------------

    def apply_gradient(self, progress: float = 1.0) -> None:
        """Add the federated terms to the gradient, clip it, and step the optimizer between the hooks."""
        assert self.optimizer is not None
        if self._correction or self._anchors:
            self._add_federated_terms()
        self.options.prepare_step(self.parameters)
        if self.hooks is not None:
            self.hooks.before_step(progress)
        self.step_optimizer(self.optimizer)
        if self.hooks is not None:
            self.hooks.after_step(self.optimizer, progress)

    @torch.no_grad()
    def _add_federated_terms(self) -> None:
        """Add SCAFFOLD's and FedProx's terms, with one kernel for all parameters."""
        used = {number: each.grad for number, each in enumerate(self.parameters) if each.grad is not None}
        gradients = list(used.values())
        if used and self._correction:
            torch._foreach_add_(gradients, [self._correction[number] for number in used])
        if used and self._anchors:
            now: list[Tensor] = [self.parameters[number] for number in used]
            distances = torch._foreach_sub(now, [self._anchors[number] for number in used])
            torch._foreach_add_(gradients, distances, alpha=self._proximal)

    # -- The state between work items ---------------------------------------------------------------------------------

    def export_state(self) -> dict[str, Tensor]:
        """End the training. Return the state of the hooks and the loss scaler, to store with the optimizer's."""
        state = self.hooks.finish() if self.hooks else {}
        if self._scales_loss and not isinstance(self.options, BackwardOptions):
            state[SCALER] = torch.tensor([self._scaler.scale, self._scaler.steps], dtype=torch.float64)
        return state

    def load_scaler(self, state: Tensors) -> None:
        """Continue the loss scaler of `export_state`."""
        if SCALER in state:
            self._scaler = LossScale(float(state[SCALER][0]), int(state[SCALER][1]))

    # -- The parts that `GangStep` replaces ---------------------------------------------------------------------------

    def seed_rngs(self, work_id: int) -> AbstractContextManager[None]:
        """Return a context manager that seeds dropout and the like."""
        return self.context.randomness(work_id)

    def is_interrupted(self) -> bool:
        return self.context.interrupted()

    def zero_grad(self) -> None:
        for parameter in self.parameters:
            parameter.grad = None

    def _make_shares(self, indices: Tensor, parts: int) -> Shares:
        return Shares(indices.numel(), is_whole=parts == 1, may_read_late=self.context.division.allows_late_weights)

    def _load_batch(self, indices: Tensor) -> Any:
        return self.context.batch(self._split, indices)

    def _get_module(self) -> nn.Module:
        return self.model.module.bind() if isinstance(self.model.module, Supernet) else self.model.module

    def _forward(self, indices: Tensor, batch: Any = None) -> tuple[Tensor, Scalar]:
        module = self._get_module()
        if batch is None:
            batch = self._load_batch(indices)
        batch = self.change_batch(batch)
        with autocast(self.precision, self.context.device):
            return start_loss(self.context.task, module, batch, indices.numel())

    def _backward(self, loss: Tensor) -> None:
        torch.autograd.backward(loss)

    def _divide(self, divisor: Scalar) -> None:
        for parameter in self.parameters:
            if parameter.grad is not None:
                parameter.grad.div_(match_divisor(divisor, parameter.grad))

    def _find_overflow(self) -> Scalar:
        return has_non_finite(parameter.grad for parameter in self.parameters)


def _is_one(factor: Scalar) -> bool:
    return not isinstance(factor, Tensor) and factor == 1


def match_divisor(divisor: Scalar, gradient: Tensor) -> Scalar:
    """Return the divisor in a form that torch does not round to a 16-bit gradient's dtype, as it does a 0-dim one."""
    if isinstance(divisor, Tensor) and gradient.element_size() < 4:
        return divisor.float().expand_as(gradient)
    return divisor


def has_non_finite(tensors: Iterable[Tensor | None]) -> Scalar:
    """Return whether an element is NaN or Inf, without waiting for the device."""
    return ~nn.utils.get_total_norm([t for t in tensors if t is not None and t.numel()], inf).isfinite()


class Shares:
    """The factor on each micro-batch's loss, which makes their gradients add up to `total` times the batch's.

    A weight that the loss has counted on the device stays there, and so does all that is computed from it.

    Args:
        is_whole: The batch has one micro-batch, whose share is 1.
        may_read_late: Such a weight is assumed to be positive until `UnreadResult.finish`, which saves a wait.
    """

    def __init__(self, samples: int, *, is_whole: bool = False, may_read_late: bool = False) -> None:
        self.total: Scalar = 1.0
        self._samples = samples
        self._is_whole = is_whole
        self._may_read_late = may_read_late
        self._loss: Scalar = 0.0  # the sum of each loss times its share
        self._weight: Scalar = 0.0
        self._weight_per_sample: Scalar | None = None
        self._least_weight: Tensor | None = None  # of those that were assumed to be positive
        self._reported = 0.0

    def add(self, loss: Tensor, weight: Scalar, samples: int, reported: float | None = None) -> Scalar | None:
        """Return a micro-batch's share, or None if it needs no backward pass. Raises MetricsInvalid.

        Args:
            reported: Its part in the batch's weight among batches, if that is not `weight`.
        """
        self._reported += reported or 0.0
        mean = _keep_scalar(loss)
        weight = _keep_scalar(weight)
        if isinstance(weight, Tensor) and self._may_read_late and loss.requires_grad:
            self._least_weight = weight if self._least_weight is None else weight.minimum(self._least_weight)
        else:
            number = weight
            if isinstance(weight, Tensor):  # since the host must wait anyway, it reads the loss too
                mean, number = read_scalars({LOSS: mean, WEIGHT: weight}).values()
            if not check_weight("Task.loss", number):
                return None
            if self._is_whole:
                weight = number

        if self._is_whole:
            self._loss = mean
            self._weight = weight
            return 1.0

        # The batch's weight is unknown until its last micro-batch. Estimating it from the first one keeps the shares
        # near 1 in total, so that float16 gradients stay in range.
        if self._weight_per_sample is None:
            self._weight_per_sample = weight / samples
        share = samples / self._samples * (weight / samples / self._weight_per_sample)
        self._loss = self._loss + mean * share
        self._weight = self._weight + weight
        self.total = self._weight / self._weight_per_sample / self._samples
        return share

    def summarize(self, measured: Mapping[str, Scalar] = {}) -> UnreadResult:
        """Return the result of the micro-batches so far."""
        loss = self._loss if _is_one(self.total) else self._loss / self.total
        scalars = {**measured, LOSS: loss, WEIGHT: self._weight}
        if self._reported and self._weight:
            scalars[WEIGHT] = self._reported
        if self._least_weight is not None:
            scalars[LEAST_WEIGHT] = self._least_weight
        return UnreadResult(scalars, self._samples)


def _keep_scalar(value: Scalar) -> Scalar:
    """Return a float, or on a device a float64 copy: a CUDA graph overwrites its outputs in the next pass."""
    if not isinstance(value, Tensor):
        return float(value)
    if value.is_cpu:
        return float(value.item())
    copy = value.detach().to(torch.float64, copy=True)
    return copy.reshape(()) if copy.dim() else copy
