"""Building blocks of gang operations: a training step, an evaluation and output allocation."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from math import isclose, isfinite
from typing import Any, cast

import msgspec
import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from ripieno._shared.pass_sizes import EVALUATION
from ripieno.trainers.determinism import prefer_deterministic_kernels
from ripieno.trainers.distributed import TRAINER
from ripieno.trainers.distributed.backend_config import TrainerSettings
from ripieno.trainers.distributed.ddp_and_fsdp import FsdpBackend
from ripieno.trainers.distributed.deepspeed_zero import ZeroBackend
from ripieno.trainers.distributed.distributed_model import GangModel
from ripieno.trainers.distributed.rank_collectives import Ranks
from ripieno.trainers.distributed.weight_recasting import recast_weights
from ripieno.trainers.errors import ModelUnsupported
from ripieno.trainers.operations.evaluate import collect_metrics, compare_metrics
from ripieno.trainers.operations.operation_interface import Json
from ripieno.trainers.rng_seeding import derive_seed, seed_rngs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import KEEP_STATE
from ripieno.trainers.tasks.metric_accumulation import MetricState
from ripieno.trainers.tasks.metrics import check_weight
from ripieno.trainers.tensors.deterministic_sums import squared_norm
from ripieno.trainers.tensors.device_transfer import Scalar
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.training_loop_options import TrainOptions
from ripieno.trainers.training.training_step import Shares, TrainingStep, has_non_finite
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS


def parse_training(params: Mapping[str, Json]) -> TrainerSettings:
    return msgspec.convert(params[TRAINER], TrainerSettings)


def allocate_result(model: GangModel, like: Tensors, context: Context, ranks: Ranks) -> Tensors:
    """Allocate a result and fill in everything but the parameters, using the model's current buffers.

    Raises ModelUnsupported; see `Lockstep`.
    """
    model.require_lockstep()
    templates = {**like, **dict(model.buffers())}
    buffers = context.room(templates)
    if ranks.rank == 0:
        for name in templates.keys() - {PARAMETERS}:
            buffers[name].copy_(templates[name])
    return buffers


def compute_gang_norm2(value: Tensors, ranks: Ranks) -> float:
    """Return the squared norm of the parameters, once all ranks have written them."""
    if ranks.local:
        return float(ranks.all_reduce_sum(torch.tensor(squared_norm(value[PARAMETERS]), dtype=torch.float64)))
    return float(ranks.broadcast_object(squared_norm(value[PARAMETERS]) if ranks.rank == 0 else None))


def _free_casts(model: GangModel, precision: str, *, is_training: bool) -> AbstractContextManager[None]:
    """Return `recast_weights` where it is needed. It changes the rounding of a weight that is used twice."""
    is_needed = precision != "float32" and isinstance(model.engine, FsdpBackend)
    return recast_weights(is_training=is_training) if is_needed else nullcontext()


class GangStep(TrainingStep):
    """The training step with each batch split among the ranks, for DDP and FSDP. All methods are collective."""

    model: GangModel

    def __init__(self, model: GangModel, options: TrainOptions, context: Context, ranks: Ranks, **others: Any) -> None:
        context = replace(context, ranks=ranks)
        super().__init__(model, options, context, model.engine.shards.optimizer, **others)
        self._ranks, self._shares = ranks, _GangShares(0, ranks, context)

    def apply_gradient(self, progress: float = 1.0) -> None:
        super().apply_gradient(progress)
        for parameter in self.parameters if self.hooks and self.context.task._defines_hook("after_step") else ():
            torch.distributed.broadcast(parameter.detach(), 0)  # the hook may have read buffers, which differ by rank

    def seed_rngs(self, work_id: int) -> AbstractContextManager[None]:
        if (rank := self._ranks.rank) == 0:  # it matches a single process
            return super().seed_rngs(work_id)
        return seed_rngs(derive_seed(self.context.seed, f"rank {rank}", work_id), self.context.device)

    def require_stateless_loss(self, indices: Tensor) -> None:
        """Raise ModelUnsupported if a pass leaves state outside the buffers that changes the next one's loss."""
        part = self.context.split_step(indices, self.context.division.get_training_size(self.options.micro_batch_size))[
            0
        ]
        buffers = {name: buffer.clone() for name, buffer in self.model.buffers()}
        losses = []
        for _ in range(2):
            with self.seed_rngs(0), torch.no_grad(), prefer_deterministic_kernels():
                losses.append(float(self._forward(part if len(part) else indices[:1])[0]))
            self.model.load_buffers(buffers)
        self.model.engine.shards.publish()  # reshard
        if all(map(isfinite, losses)) and not isclose(
            *losses, rel_tol=1e-6 if self.context.device.type == "cpu" else 1e-3
        ):
            raise ModelUnsupported(
                f"{type(self.context.task).__name__}.loss() depends on state that is neither saved nor sent to "
                f"workers: it is {losses[0]:.9g} and then {losses[1]:.9g} with the same weights, samples and seed. "
                f"{KEEP_STATE}"
            )

    def is_interrupted(self) -> bool:
        return self._shares.interrupted

    def _make_shares(self, indices: Tensor, parts: int) -> Shares:
        self._shares = _GangShares(len(indices), self._ranks, self.context)
        return self._shares

    def _forward(self, indices: Tensor, batch: Any = None) -> tuple[Tensor, Scalar]:
        is_compiled = self.context.task._compute.compile is not None  # the compiler chooses what to save
        with nullcontext() if is_compiled else _free_casts(self.model, self.precision, is_training=True):
            loss, weight = self.model.engine.model(partial(super()._forward, indices, batch))
        return loss, weight

    def _find_overflow(self) -> Scalar:
        gradients = (p.grad.to_local() if isinstance(p.grad, DTensor) else p.grad for p in self.parameters)
        return self._ranks.all_reduce_sum(torch.as_tensor(has_non_finite(gradients)))


class ZeroStep(GangStep):
    """The training step under DeepSpeed, which keeps the gradient, and divides and clips it within its own step."""

    @property
    def _engine(self) -> ZeroBackend:
        return cast(ZeroBackend, self.model.engine)

    def apply_gradient(self, progress: float = 1.0) -> None:
        self._engine.step(self.scale * float(self._shares.total))

    def zero_grad(self) -> None:
        if self._engine.has_gradient:  # without retries, the work item has failed and the weights do not matter
            (self._engine.discard if self._scales_loss else self._engine.step)()

    def _backward(self, loss: Tensor) -> None:
        self._engine.checks_overflow = self._scales_loss
        self._engine.backward(loss)

    def _divide(self, divisor: Scalar) -> None:
        pass

    def _find_overflow(self) -> Scalar:
        return self._ranks.all_reduce_sum(torch.as_tensor(self._engine.overflow))


def make_gang_step(model: GangModel, options: TrainOptions, context: Context, ranks: Ranks, **others: Any) -> GangStep:
    """Return the training step for the model's backend. For `others`, see `TrainingStep`."""
    return (ZeroStep if isinstance(model.engine, ZeroBackend) else GangStep)(model, options, context, ranks, **others)


class _GangShares(Shares):
    """Shares for gradients that are averaged over the ranks. `interrupted` tells if any rank was canceled."""

    def __init__(self, samples: int, ranks: Ranks, context: Context) -> None:
        super().__init__(samples)
        self._ranks, self._context, self.interrupted = ranks, context, False
        self._unit = 0.0  # the weight of the first micro-batch that has any, on all ranks

    def add(self, loss: Tensor, weight: Scalar, samples: int, reported: float | None = None) -> float:
        own = check_weight("Task.loss", weight) if samples else 0.0
        counted = reported if samples and reported else 0.0
        sent = torch.tensor([loss.detach() * own if own else 0.0, own, float(self._context.interrupted()), counted])
        loss_sum, whole, interrupted, counted = self._ranks.all_reduce_sum(sent).tolist()
        self.interrupted = interrupted > 0
        self._reported += counted
        self._weight += whole
        self._unit = self._unit or whole
        if not self._unit:
            return 0.0
        self.total = self._weight / self._unit
        self._loss += loss_sum / self._unit
        return own * self._ranks.size / self._unit


def collect_across_ranks(model: GangModel, split: Split, samples: range, context: Context, ranks: Ranks) -> MetricState:
    """Run `collect_metrics` with the samples split among the ranks. Every rank gets the combined result."""
    own = ranks.select_samples(torch.tensor(samples)).tolist()
    with _free_casts(model, context.evaluation_precision, is_training=False):
        if context.division.is_compared(EVALUATION):  # all ranks compare the same samples, and keep the verdict
            compare_metrics(model, split, torch.tensor(samples), context, model.loss_module)
        collected = collect_metrics(
            model, split, range(own[0], own[-1] + 1) if own else range(0), context, within=model.loss_module
        )
        # dummy passes for the other ranks' collectives
        shares = [len(share) for share in torch.tensor_split(torch.tensor(samples), ranks.size)]
        passes = [context.count_evaluation_passes(share) for share in shares]
        for _ in range(max(passes) - passes[ranks.rank]):
            collect_metrics(model, split, samples[:1], context, within=model.loss_module)
    model.engine.shards.publish()  # reshard, so that `train()` modifies the shards
    model.require_lockstep()
    whole = MetricState.from_parts([part.value() for part in ranks.all_gather_objects(collected)])
    whole.samples = len(samples)
    return whole
