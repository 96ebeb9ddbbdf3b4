"""Whether passes take the same way through a model, as far as an engine needs the passes of its ranks to.

FSDP and ZeRO exchange parts of weights and gradients as a pass comes to them, and not by name. Where one rank goes to
one expert and another to the next, each is given a half of both, and nobody notices.
"""

from __future__ import annotations

from functools import partial
from zlib import crc32

import torch
from torch import nn

from trainers.errors import ModelUnsupported
from trainers.gangs.training import WHOLE, Training
from trainers.gangs.whole import blocks_of


class Lockstep:
    """Watches a module from now on. Raises ModelUnsupported. Cost: 2 µs for each part that a pass comes to."""

    def __init__(self, module: nn.Module, training: Training) -> None:
        self._training, self._way = training, 0
        if training.parts_weights and any(isinstance(part, torch.jit.ScriptModule) for part in module.modules()):
            raise ModelUnsupported(f"{training} cannot part what torch.jit has made. {WHOLE}")
        gathered = blocks_of(module) if training.engine == "fsdp" else [*module.modules()]
        for number, part in enumerate(gathered if training.parts_weights else ()):
            if any(True for _ in part.parameters()):
                part.register_forward_pre_hook(partial(self._came_to, number))
        for number, parameter in enumerate(
            module.parameters() if training.sums_on_the_way else (), start=len(gathered)
        ):
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(partial(self._came_to, number))

    def way(self) -> int:
        """A hash of 32 bits of where passes went since this was last asked; 0: nowhere that matters."""
        way, self._way = self._way, 0
        return way

    @property
    def problem(self) -> str:
        """A clause, for where two ways differ."""
        parts = "modules of an nn.ModuleList" if self._training.engine == "fsdp" else "parameters"
        return (
            f"which {parts} a pass uses depends on its samples or on chance, and with {self._training} all processes "
            "have to use the same. Use ddp; or fsdp, and make such choices inside a block that every pass uses"
        )

    def _came_to(self, number: int, *_: object) -> None:
        self._way = crc32(number.to_bytes(4), self._way)
