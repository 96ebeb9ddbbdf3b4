"""Detection of control flow that differs between ranks.

FSDP and ZeRO match collectives by call order, not by parameter name. If two ranks route to different experts, each
silently receives half of both.
"""

from __future__ import annotations

from functools import partial
from zlib import crc32

import torch
from torch import nn

from ripieno.trainers.distributed.backend_config import UNSHARDED_HINT, TrainerSettings
from ripieno.trainers.distributed.model_with_loss import find_fsdp_blocks
from ripieno.trainers.errors import ModelUnsupported


def require_shardable(module: nn.Module, training: TrainerSettings) -> None:
    """Raise ModelUnsupported if the backend would have to shard a TorchScript module."""
    if training.shards_weights and any(isinstance(part, torch.jit.ScriptModule) for part in module.modules()):
        raise ModelUnsupported(f"{training} cannot shard TorchScript (torch.jit) modules. {UNSHARDED_HINT}")


class Lockstep:
    """Hooks that hash the order in which modules and gradients are used. Cost: 2 µs per hook call.

    Raises:
        ModelUnsupported: See `require_shardable`.
    """

    def __init__(self, module: nn.Module, training: TrainerSettings) -> None:
        self._training, self._order_hash = training, 0
        require_shardable(module, training)
        gathered = find_fsdp_blocks(module) if training.engine == "fsdp" else [*module.modules()]
        for number, part in enumerate(gathered if training.shards_weights else ()):
            if any(True for _ in part.parameters()):
                part.register_forward_pre_hook(partial(self._record_use, number))
        for number, parameter in enumerate(
            module.parameters() if training.reduces_during_backward else (), start=len(gathered)
        ):
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(partial(self._record_use, number))

    def pop_order_hash(self) -> int:
        """Return and reset the 32-bit hash of the execution order. It is 0 if no hook ran."""
        order_hash, self._order_hash = self._order_hash, 0
        return order_hash

    @property
    def problem(self) -> str:
        """The error text for ranks whose hashes differ."""
        parts = "modules of an nn.ModuleList" if self._training.engine == "fsdp" else "parameters"
        return (
            f"a forward pass uses different {parts} depending on the data or on chance, but {self._training} needs all "
            "ranks to use the same ones. Use ddp, or use fsdp and move the branching inside a submodule that runs in "
            "every forward pass"
        )

    def _record_use(self, number: int, *_: object) -> None:
        self._order_hash = crc32(number.to_bytes(4), self._order_hash)
