"""The DeepSpeed ZeRO backend, which shards optimizer state (stage 1), gradients (2) and weights (3)."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ripieno._shared.private_names import get_private, set_private
from ripieno.trainers.distributed.backend_config import TrainerSettings, build_deepspeed_config
from ripieno.trainers.distributed.backend_interface import Backend
from ripieno.trainers.distributed.cross_host_tensor_transfer import Owner, Range, VectorTransfer
from ripieno.trainers.distributed.model_with_loss import LossModule
from ripieno.trainers.distributed.parameter_shards import Shards, iter_offsets
from ripieno.trainers.distributed.rank_collectives import Ranks
from ripieno.trainers.distributed.rank_optimizer_construction import GRADIENT, build_gang_optimizer
from ripieno.trainers.mixed_precision import AUTOCAST
from ripieno.trainers.tensors.device_transfer import Scalar
from ripieno.trainers.training.training_step import has_non_finite
from ripieno.trainers.weights.flat_parameter_layout import Layout
from ripieno.trainers.weights.quantized_parameters import has_unregistered_quantized


class ZeroBackend(Backend):
    """A `Backend` for DeepSpeed ZeRO. `layout` describes the unsharded module.

    Source: Rajbhandari et al. 2020, ZeRO, arXiv:1910.02054.
    """

    model: Any
    checks_overflow = has_gradient = False
    overflow: Scalar = 0.0  # positive if this rank's gradient is not finite

    def __init__(self, module: LossModule, layout: Layout, training: TrainerSettings, ranks: Ranks) -> None:
        # Imported late: it takes a second and reads the environment.
        from ripieno.trainers.distributed.deepspeed_import_without_mlflow import deepspeed

        logging.getLogger("DeepSpeed").setLevel(logging.ERROR)
        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # a CPU-only op that takes a minute to compile
        deepspeed.init_distributed(dist_backend="gloo" if ranks.device.type == "cpu" else "nccl", verbose=False)
        precision = str(AUTOCAST.get(training.precision, "")).removeprefix("torch.")
        config = build_deepspeed_config(training.options, training.clip_norm, precision)
        if has_unregistered_quantized(module):  # DeepSpeed's replacement for F.linear cannot take such a weight
            config["zero_optimization"]["memory_efficient_linear"] = False
        if training.shards_weights:
            _partition_parameters(module, partial(deepspeed.zero.Init, config_dict_or_path=config), ranks.device)
        trained = module.list_trainable()
        optimizer = build_gang_optimizer(training, layout, trained)
        self.model, *_ = deepspeed.initialize(model=module, optimizer=optimizer, config=config)
        self._zero = self.model.optimizer
        # Or stages 1 and 2 would keep views of the first step's optimizer state, long after it has been replaced.
        if training.options["stage"] in (1, 2):
            set_private(self._zero, "_hp_optimizer_states_linked", True)
        for parameter in trained:
            parameter.register_hook(self._check_gradient)
        self._summed_at_the_end = [] if training.reduces_during_backward else trained
        if config["zero_optimization"]["stage"] == 3:
            owners, publish = [*self._iter_stage3_owners(trained, layout, ranks)], self._publish
        else:
            owners, publish = [*self._iter_partitions(trained, layout, ranks)], self._zero.update_lp_params
        self._records = training.optimizer is None
        self.shards = Shards(self._zero.optimizer, VectorTransfer(ranks, owners), layout.size, publish=publish)

    def _check_gradient(self, gradient: Tensor) -> None:
        if self.checks_overflow:
            self.overflow = self.overflow + has_non_finite([gradient])

    def discard(self) -> None:
        """Drop the accumulated gradient. DeepSpeed does that only in a step, so its optimizer sees no gradient."""
        offloaded = [(tensor, tensor.grad) for tensor, _ in self.shards.owners]  # with offload, permanent buffers
        with self.shards.optimizer.register_step_pre_hook(lambda optimizer, *_: optimizer.zero_grad()):
            self.model.step()
        for tensor, buffer in offloaded:
            tensor.grad = buffer
        self.shards.publish()  # a step that DeepSpeed skips leaves the persistent parameters partitioned
        self.overflow, self.has_gradient = 0.0, False

    def backward(self, loss: Tensor) -> None:
        for parameter in self._summed_at_the_end:
            if parameter.grad is None:  # otherwise this rank would skip a reduction that other ranks run
                parameter.grad = torch.zeros_like(parameter)
        self.model.backward(loss, scale_wrt_gas=False)
        self.has_gradient = True

    def step(self, divisor: float = 1.0) -> None:
        scaler = self._zero.loss_scaler  # the step divides the gradient by this scale
        scaler.cur_scale, original_scale = scaler.cur_scale * divisor, scaler.cur_scale
        self.model.step()
        scaler.cur_scale, self.overflow, self.has_gradient = original_scale, 0.0, False
        if self._zero.overflow:
            for tensor, _ in self.shards.owners if self._records else ():  # the skipped step has recorded nothing
                self.shards.optimizer.state[tensor][GRADIENT] = torch.empty_like(tensor)
            self.shards.fill_with_nan()

    def _iter_partitions(self, trained: Iterable[nn.Parameter], layout: Layout, ranks: Ranks) -> Iterable[Owner]:
        """Yield the owners of stages 1 and 2. Each parameter group is one flat buffer, split equally among ranks."""
        starts = dict(zip(map(id, trained), iter_offsets(layout.pieces), strict=True))
        zero = self._zero
        groups = zip(zero.single_partition_of_fp32_groups, zero.bit16_groups_flat, zero.bit16_groups, strict=True)
        for partition, flat, parameters in groups:
            low, high, ranges = ranks.rank * partition.numel(), (ranks.rank + 1) * partition.numel(), []
            for parameter in parameters:  # views of `flat`, which DeepSpeed may have reordered or padded
                offset = (parameter.data_ptr() - flat.data_ptr()) // flat.element_size()
                first, end = max(offset, low), min(offset + parameter.numel(), high)
                if first < end:
                    ranges.append(Range(starts[id(parameter)] + first - offset, first - low, end - first))
            yield Owner(partition, ranges)

    def _iter_stage3_owners(self, trained: Iterable[nn.Parameter], layout: Layout, ranks: Ranks) -> Iterable[Owner]:
        """Yield the stage 3 owners. Each parameter is sharded, and a rank's shards are concatenated."""
        starts = dict(zip(map(id, trained), iter_offsets(layout.pieces), strict=True))
        for flat, parameters in zip(self._zero.fp32_partitioned_groups_flat, self._zero.fp16_groups, strict=True):
            ranges, at = [], 0
            for parameter in parameters:
                part = parameter.ds_tensor.numel()
                first = min(ranks.rank * part, parameter.ds_numel)
                ranges.append(Range(starts[id(parameter)] + first, at, min(first + part, parameter.ds_numel) - first))
                at += part
            yield Owner(flat, ranges)

    def _publish(self) -> None:
        """Copy the fp32 master weights to the forward copy, and refresh the persistent small parameters."""
        zero = self._zero
        for seen, written in zip(zero.fp16_partitioned_groups_flat, zero.fp32_partitioned_groups_flat, strict=True):
            seen.data.copy_(written.data)
        get_private(zero, "_partition_all_parameters")()
        for parameter in zero.persistent_parameters:
            parameter.partition(has_been_updated=False)
        if zero.persistent_parameters:
            zero.persistent_parameters[0].all_gather(zero.persistent_parameters)


def _partition_parameters(module: LossModule, zero_init: Callable[..., object], device: torch.device) -> None:
    """Partition the parameters one at a time. `deepspeed.initialize` would first move the whole model to the device."""
    first: Any
    first, *others = module.parameters()
    module.load([first])
    zero_init(module=nn.ParameterList([first]))
    for parameter in others:
        module.load([parameter])
        first.convert_to_zero_parameters(param_list=[parameter])
    for buffer in module.buffers():
        if buffer.device.type != device.type:
            buffer.data = buffer.to(device)
