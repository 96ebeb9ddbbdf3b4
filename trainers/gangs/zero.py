"""DeepSpeed's ZeRO: each rank has a part of the optimizer's memory (stage 1), gradients (2) and weights (3)."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor, nn

from trainers.gangs.delivery import Delivery, Owner, Range
from trainers.gangs.engine import Engine
from trainers.gangs.optimizer import optimizer_of, remember_none
from trainers.gangs.ranks import Ranks
from trainers.gangs.shards import Shards, in_a_row, starts
from trainers.gangs.training import Training
from trainers.gangs.whole import Whole
from trainers.training.precision import AUTOCAST, autocast
from trainers.weights.layout import Layout


def deepspeed(module: Whole, layout: Layout, training: Training, ranks: Ranks) -> Engine:
    """layout: of the module, as long as it is whole. options: stage, and whatever else of a DeepSpeed config.

    Source: Rajbhandari et al. 2020, ZeRO, arXiv:1910.02054.
    """
    return Zero(module, layout, training, ranks)


class Zero:
    """See `Engine`."""

    def __init__(self, module: Whole, layout: Layout, training: Training, ranks: Ranks) -> None:
        from trainers.gangs.own_deepspeed import deepspeed  # 1 s, and it looks at the environment

        logging.getLogger("DeepSpeed").setLevel(logging.ERROR)
        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # g++ would be at it for a minute, for CPUs only
        deepspeed.init_distributed(dist_backend="gloo" if ranks.device.type == "cpu" else "nccl", verbose=False)
        trained = module.trained()
        optimizer = optimizer_of(training, layout, trained)
        config = config_of(training)
        self.model, *_ = deepspeed.initialize(model=module, optimizer=optimizer, config=config)
        self._zero = self.model.optimizer
        self._training, self._device = training, ranks.device
        self._summed_at_the_end = [] if training.sums_on_the_way else trained
        if config["zero_optimization"]["stage"] == 3:
            owners, publish = [*self._parts(trained, layout, ranks)], self._publish
        else:
            (flat,) = self._zero.single_partition_of_fp32_groups
            owners, publish = [in_a_row(flat, layout.pieces, ranks.rank, ranks.size)], self._zero.update_lp_params
        if training.optimizer is None:  # a first step that overflows is left out, and shall spoil a gradient, too
            remember_none(self._zero.optimizer, [owner.tensor for owner in owners])
        self.shards = Shards(self._zero.optimizer, Delivery(ranks, owners), layout.size, publish=publish)

    def passes(self) -> AbstractContextManager[object]:
        return autocast(self._training.precision, self._device)

    def backward(self, loss: Tensor) -> None:
        for parameter in self._summed_at_the_end:
            if parameter.grad is None:  # it would be left out here, and not in a rank that has used it
                parameter.grad = torch.zeros_like(parameter)
        self.model.backward(loss, scale_wrt_gas=False)

    def step(self, divisor: float = 1.0) -> None:
        scaler = self._zero.loss_scaler  # by whose scale a step divides the gradient
        scaler.cur_scale, usual = scaler.cur_scale * divisor, scaler.cur_scale
        self.model.step()
        scaler.cur_scale = usual
        if self._zero.overflow:
            self.shards.spoil()

    def _parts(self, trained: Iterable[nn.Parameter], layout: Layout, ranks: Ranks) -> Iterable[Owner]:
        """Stage 3 parts each parameter, and lays this rank's parts in a row."""
        begins = dict(zip(map(id, trained), starts(layout.pieces), strict=True))
        for flat, parameters in zip(self._zero.fp32_partitioned_groups_flat, self._zero.fp16_groups, strict=True):
            ranges, at = [], 0
            for parameter in parameters:
                part = parameter.ds_tensor.numel()
                first = min(ranks.rank * part, parameter.ds_numel)
                ranges.append(Range(begins[id(parameter)] + first, at, min(first + part, parameter.ds_numel) - first))
                at += part
            yield Owner(flat, ranges)

    def _publish(self) -> None:
        """What was written is a copy that only steps read; and small parameters stay gathered in every rank."""
        zero = self._zero
        for seen, written in zip(zero.fp16_partitioned_groups_flat, zero.fp32_partitioned_groups_flat, strict=True):
            seen.data.copy_(written.data)
        zero._partition_all_parameters()
        for parameter in zero.persistent_parameters:
            parameter.partition(has_been_updated=False)
        if zero.persistent_parameters:
            zero.persistent_parameters[0].all_gather(zero.persistent_parameters)


SAID = ("train_batch_size", "gradient_accumulation_steps", "optimizer", "bf16", "fp16")
"""Of a config that was given: what the spec says too, and we do ourselves."""


def config_of(training: Training) -> dict[str, Any]:
    """A whole DeepSpeed config."""
    given = {key: value for key, value in training.options["config"].items() if key not in SAID}
    precision = str(AUTOCAST.get(training.precision, "")).removeprefix("torch.")
    return {
        **given,
        "train_micro_batch_size_per_gpu": 1,  # nobody asks
        "managed_gradient_accumulation": False,
        "gradient_clipping": training.clip_norm or 0.0,
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
        "steps_per_print": 2**62,
        **({"torch_autocast": {"enabled": True, "dtype": precision}} if precision else {}),
        "zero_optimization": {**given.get("zero_optimization", {}), "stage": training.options["stage"]},
    }
