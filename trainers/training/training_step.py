"""The training step of every verb.

It has two halves: `compute_gradient` and `apply_gradient`. `run` repeats both over the batches that the caller
supplies. Multi-process workers and DP-SGD override only how a gradient is obtained.

Where workers average their gradients, centrally or by all-reduce, `update_flat_weights` in
`trainers/operations/flat_weight_update.py` takes the place of `apply_gradient`.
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
from ripieno.trainers.errors import Interrupted, ModelUnsupported
from ripieno.trainers.mixed_precision import autocast
from ripieno.trainers.models.supernet_module import Supernet
from ripieno.trainers.optimizing.optimizer_construction import set_options, step_once
from ripieno.trainers.rng_seeding import restore_rngs, save_rngs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import start_loss
from ripieno.trainers.tasks.metrics import check_weight
from ripieno.trainers.tensors.device_transfer import Scalar, read_scalars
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

OVERFLOW = "overflow"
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


def combine_results(results: Iterable[BatchResult]) -> BatchResult:
    """Return the weighted mean loss, which is 0 without weight, and the total weight and size."""
    total, weight, samples = 0.0, 0.0, 0
    for result in results:
        total, weight, samples = total + result.loss * result.weight, weight + result.weight, samples + result.samples
    return BatchResult(total / weight if weight else 0.0, weight, samples)


class TrainingStep:
    """Training of a loaded model, in place. Weights and gradients keep the model's dtype at any precision.

    Args:
        optimizer: Not needed for `compute_gradient`.
        proximal: FedProx's μ: each gradient gets μ times the parameter's distance from its present value added.
        correction: A constant term for each parameter's gradient, such as SCAFFOLD's c - cᵢ.
        interruptible: Raise Interrupted between micro-batches if the work item is canceled.
    Attributes:
        change_batch: Applied to each batch before its forward pass.
        measure: Starts further scalars after the backward pass. They are read from the device together with the loss.
        before_last: Called before the last backward pass, with the result and the divisor that the gradients will get.
            `measure` is then not called.
        may_cut: False keeps the plain micro-batches, whatever `rebatch` says.
        scale: The loss scale of the latest gradient.
    Exact: In float32 and in one pass, the bits of `zero_grad, loss.backward(), clip_grad_norm_, step`.
    Cost: One wait for the device. With micro-batches whose loss weight is on the device, one more for each.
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
        self.model, self.options, self.context, self.optimizer, self.hooks = model, options, context, optimizer, hooks
        self.parameters, self.interruptible = [*model.trained.values()], interruptible
        self.step_optimizer: Callable[[optim.Optimizer], None] = step_once
        self.change_batch: Callable[[Any], Any] = lambda batch: batch
        self.measure: Callable[[], Mapping[str, Scalar]] = dict
        self.before_last: Callable[[BatchResult, float], None] | None = None
        self.may_cut = context.task._compute.rebatch is not None and split is Split.TRAIN
        self._cutters: dict[int, BatchCutter | None] = {}  # by the samples of a plain pass
        self._split, self._proximal, self._correction = split, proximal, correction
        self._anchors = [parameter.detach().clone() for parameter in self.parameters] if proximal else []
        compute, given = context.task._compute, options if isinstance(options, BackwardOptions) else None
        self.precision = compute.precision if options.precision == "float32" else options.precision
        self.scale = given.loss_scale if given else INITIAL_SCALE if self.precision == "float16" else 1.0
        self._scaler = LossScale(self.scale)
        self._retries = self.precision == "float16"
        self._is_fixed = (options.micro_batch_size or 0) >= options.batch_size

    def run(self, batches: Iterable[Batch]) -> Iterator[BatchResult]:
        """Take one step per batch and yield its result. A non-finite loss ends the training without a step."""
        assert self.optimizer is not None
        for batch in batches:
            if batch.scheduled:
                set_options(self.optimizer, batch.scheduled)
            with nullcontext() if batch.seed_id is None else self.seed_rngs(batch.seed_id):
                result = self.compute_gradient(batch.indices)
                if isfinite(result.loss):
                    self.apply_gradient(batch.progress)
                else:
                    self.zero_grad()
            yield result
            if not isfinite(result.loss):
                break
        self.zero_grad()

    def compute_gradient(self, indices: Tensor) -> BatchResult:
        """Set `.grad` to the gradient of the mean loss on these samples, or to None if their weight is 0.

        After a float16 overflow the batch is repeated at a smaller loss scale, from the same buffers and RNG states.

        Raises:
            Interrupted, MetricsInvalid.
        """
        if not self._retries:
            return self._accumulate(indices)
        self.scale = self._scaler.scale
        rngs = save_rngs(self.context.device)
        buffers = {name: buffer.clone() for name, buffer in self.model.buffers()}
        while (result := self._accumulate(indices)).measured[OVERFLOW] and isfinite(result.loss) and self.scale > 1:
            self.scale /= 2
            self.model.load_buffers(buffers)
            restore_rngs(rngs, self.context.device)
        self._scaler.record_step(self.scale)
        return result

    def apply_gradient(self, progress: float = 1.0) -> None:
        """Add the federated terms to the gradient, clip it, and step the optimizer between the hooks."""
        assert self.optimizer is not None
        for parameter, term in zip(self.parameters, self._correction, strict=False):
            if parameter.grad is not None:
                parameter.grad.add_(term)
        for parameter, anchor in zip(self.parameters, self._anchors, strict=False):
            if parameter.grad is not None:
                parameter.grad.add_(parameter.detach() - anchor, alpha=self._proximal)
        self.options.prepare_step(self.parameters)
        if self.hooks is not None:
            self.hooks.before_step(progress)
        self.step_optimizer(self.optimizer)
        if self.hooks is not None:
            self.hooks.after_step(self.optimizer, progress)

    def export_state(self) -> dict[str, Tensor]:
        """End the training. Return the state of the hooks and the loss scaler, to store with the optimizer's."""
        state = self.hooks.finish() if self.hooks else {}
        if self._retries and not isinstance(self.options, BackwardOptions):
            state[SCALER] = torch.tensor([self._scaler.scale, self._scaler.steps], dtype=torch.float64)
        return state

    def load_scaler(self, state: Tensors) -> None:
        """Continue the loss scaler of `export_state`."""
        if SCALER in state:
            self._scaler = LossScale(float(state[SCALER][0]), int(state[SCALER][1]))

    def _accumulate(self, indices: Tensor) -> BatchResult:
        """Run the micro-batches."""
        self.zero_grad()
        division, ranks = self.context.division, self.context.ranks
        samples = ranks.count_largest_share(len(indices)) if ranks else len(indices)
        size = division.plan_training(samples, self.options.micro_batch_size, is_fixed=self._is_fixed)
        try:
            cutter = self._choose_cutter(len(indices), size) if self.may_cut else None
            parts = self.context.split_step(indices, size, cutter)
            is_forced = size != self.options.micro_batch_size and division.is_compared(TRAINING)
            is_compared = is_forced and len(split_plainly(indices, size, ranks)[0]) > 1
            weights = self._weigh_passes(indices) if is_compared else None
            if weights is None and cutter and cutter.fixed is not None and len(parts) > 1:  # not in `train`
                try:
                    return self._run_passes(indices, parts, WeightCheck() if cutter.is_traced else None)
                except Exception as error:  # the user's code may also need a sample that a pass lacks
                    if isinstance(error, Interrupted | ModelUnsupported) or is_machine_fault(error):
                        raise
                self.zero_grad()
                parts = self.context.split_step(indices, size)
            return self._run_passes(indices, parts, weights)
        except Exception as error:
            division.shrink_training(error, self.model.module, is_fixed=self._is_fixed)
            raise

    def _choose_cutter(self, samples: int, micro_batch_size: int | None) -> BatchCutter | None:
        options, batch_size = self.context.task._compute.rebatch, self.options.batch_size
        assert options is not None
        if samples > batch_size + 1 and options.model is None:
            return None  # the comparison would not cover a batch of this size
        if (rows := min(micro_batch_size or batch_size, batch_size)) not in self._cutters:
            module, is_cached = self.model.module, self._cached_forward is not None
            self._cutters[rows] = prepare_training_cutter(self.context, module, rows, options, is_cached=is_cached)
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
            has_gradients=self.precision != "float16",  # which would need the loss scale
            keeps_weights=self.options.micro_batch_size is not None,
        )

    @cached_property
    def _cached_forward(self) -> Callable[[Tensor], tuple[Tensor, Scalar]] | None:
        """`_forward` without the frozen blocks, if their output can be reused."""
        if type(self)._forward is not TrainingStep._forward:
            return None
        context, change, load = self.context, self.change_batch, self._load_batch
        run = context.frozen_cache.wrap_loss(context, self.model.module, self._split, self.precision)
        return None if run is None else lambda indices: run(change(load(indices)), indices)

    def _run_passes(
        self, indices: Tensor, parts: Sequence[Tensor], weights: PassWeights | WeightCheck | None
    ) -> BatchResult:
        shares, forward = self._make_shares(indices, len(parts)), self._cached_forward or self._forward
        for number, part in enumerate(parts):
            if self.interruptible and self.is_interrupted():
                self.zero_grad()
                raise Interrupted(number, len(parts))
            size = part.numel()
            part = part if size else indices[:1]  # a rank without samples keeps in step
            if weights is None:
                (loss, weight), reported = forward(part), None
            else:
                loss, weight, reported = weights.run_loss(partial(forward, part))
            if (share := shares.add(loss, weight, size, reported)) is None:
                continue
            if self.before_last is not None and number == len(parts) - 1:
                self.before_last(shares.read(dict), self.scale * shares.total)
            self._backward(loss if share * self.scale == 1 else loss * (share * self.scale))
        self._divide(self.scale * shares.total)
        result = shares.read(lambda: {**self.measure(), OVERFLOW: self._retries and self._find_overflow()})
        if shares.is_late and not result.weight:
            self.zero_grad()
            return result._replace(measured=read_scalars({**self.measure(), OVERFLOW: False}))
        return result

    # -- The parts that `GangStep` replaces ---------------------------------------------------------------------------

    def seed_rngs(self, work_id: int) -> AbstractContextManager[None]:
        """Return a context manager that seeds dropout and the like."""
        return self.context.for_work(work_id).randomness()

    def is_interrupted(self) -> bool:
        return self.context.interrupted()

    def zero_grad(self) -> None:
        for parameter in self.parameters:
            parameter.grad = None

    def _make_shares(self, indices: Tensor, parts: int) -> Shares:
        is_whole = parts == 1
        return Shares(indices.numel(), is_whole=is_whole, may_read_late=is_whole and self.before_last is None)

    def _load_batch(self, indices: Tensor) -> Any:
        with autocast("float32", self.context.device):
            return self.context.batch(self._split, indices)

    def _get_module(self) -> nn.Module:
        return self.model.module.bind() if isinstance(self.model.module, Supernet) else self.model.module

    def _forward(self, indices: Tensor, batch: Any = None) -> tuple[Tensor, Scalar]:
        module = self._get_module()
        batch = self.change_batch(self._load_batch(indices) if batch is None else batch)
        with autocast(self.precision, self.context.device):
            return start_loss(self.context.task, module, batch, indices.numel())

    def _backward(self, loss: Tensor) -> None:
        torch.autograd.backward(loss)

    def _divide(self, divisor: float) -> None:
        for parameter in self.parameters if divisor != 1 else ():
            if parameter.grad is not None:
                parameter.grad.div_(divisor)

    def _find_overflow(self) -> Scalar:
        return has_non_finite(parameter.grad for parameter in self.parameters)


def has_non_finite(tensors: Iterable[Tensor | None]) -> Scalar:
    """Return whether an element is NaN or Inf, without waiting for the device."""
    return ~nn.utils.get_total_norm([t for t in tensors if t is not None and t.numel()], inf).isfinite()


class Shares:
    """The factor on each micro-batch's loss. Their `total` is near 1, which keeps float16 gradients in range.

    Args:
        is_whole: The batch has one micro-batch, whose share is 1.
        may_read_late: Its weight may be read from the device after the backward pass. `is_late` tells if it is.
    """

    def __init__(self, samples: int, *, is_whole: bool = False, may_read_late: bool = False) -> None:
        self._samples, self._is_whole, self._may_read_late = samples, is_whole, may_read_late
        self._losses: list[tuple[Scalar, float]] = []  # each micro-batch's loss and share
        self._weight: Scalar = 0.0
        self._reported: float | None = None
        self._unit = 0.0  # weight per sample in the first micro-batch
        self._result: BatchResult | None = None
        self.total, self.is_late = 1.0, False

    def add(self, loss: Tensor, weight: Scalar, samples: int, reported: float | None = None) -> float | None:
        """Return a micro-batch's share, or None if it needs no backward pass. Raises MetricsInvalid.

        Args:
            reported: Its part in the batch's weight among batches, if that is not `weight`.
        """
        if reported is not None:
            self._reported = (self._reported or 0.0) + reported
        mean: Scalar = loss.item() if loss.is_cpu else loss.detach()
        if isinstance(weight, Tensor) and not weight.is_cpu:
            if self._may_read_late and loss.requires_grad:
                self._losses, self._weight, self.is_late = [(mean, 1.0)], weight, True
                return 1.0
            mean, weight = read_scalars({"loss": mean, "weight": weight}).values()
        if not (weight := check_weight("Task.loss", weight)):
            return None
        self._weight, self._unit = float(self._weight) + weight, self._unit or weight / samples
        self.total = 1.0 if self._is_whole else self._weight / self._unit / self._samples
        self._losses.append((mean, share := samples / self._samples * (weight / samples / self._unit)))
        return share

    def read(self, measure: Callable[[], Mapping[str, Scalar]]) -> BatchResult:
        """Return the batch's result. Only the first call measures and waits for the device."""
        if self._result is None:
            losses = {f"loss.{number}": mean for number, (mean, _) in enumerate(self._losses)}
            read, loss = read_scalars({**measure(), **losses, "weight": self._weight}), 0.0
            for name, (_, share) in zip(losses, self._losses, strict=True):
                loss += read.pop(name) * share
            weight = check_weight("Task.loss", read.pop("weight"))
            weight = weight and (self._reported or weight)
            self._result = BatchResult(loss / self.total if weight else 0.0, weight, self._samples, read)
        return self._result
