"""Each rank's buffers, such as BatchNorm's statistics, where a library writes the checkpoint.

peft saves no buffers. The other libraries give all ranks the same ones, although FSDP2 and DeepSpeed let them differ.
"""

from __future__ import annotations

from itertools import accumulate
from pathlib import Path

import torch
from torch import Tensor, nn

from ripieno.orchestrator.scripts.audit.value_digests import is_dense
from ripieno.orchestrator.scripts.checkpoint_interfaces import Peers, TrainingState
from ripieno.orchestrator.scripts.checkpointing.frozen_folder import SMALL_FROZEN_BYTES
from ripieno.orchestrator.scripts.checkpointing.tensor_files import count_bytes, digest_parts


class RankBuffers:
    """One rank's side. Those that are large and have not changed since the first step are only compared."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self._initial: dict[str, int] = {}
        self._loaded: set[str] = set()

    def begin_training(self) -> None:
        self._initial = digest_parts({key: item for key, item in self._list().items() if key not in self._loaded})

    def choose_file(self, peers: Peers, rank: int) -> tuple[str, dict[str, Tensor | int]]:
        """Return this rank's file or "", and what it must write there. All ranks call it. Equal ones share a file."""
        if self._state.frozen is None:
            return "", {}
        buffers = self._list()
        digests = digest_parts(buffers)
        keys = sorted(digests, key=lambda key: count_bytes(buffers[key]))
        totals = accumulate(count_bytes(buffers[key]) for key in keys)
        saved = {
            key
            for key, total in zip(keys, totals, strict=True)
            if total <= SMALL_FROZEN_BYTES or digests[key] != self._initial.get(key)
        }
        writer = min(other for other, theirs in peers.gather(digests).items() if theirs == digests)
        content = {key: buffers[key].detach() if key in saved else digests[key] for key in digests if writer == rank}
        return f"buffers-{writer}.pt" if digests else "", content

    def load(self, file: Path) -> None:
        """Restore the buffers, once the library has loaded its files. Raises KeyError or ValueError."""
        content = torch.load(file, map_location="cpu", weights_only=True)
        saved = {key: value for key, value in content.items() if isinstance(value, Tensor)}
        compared = {key: buffer for key, buffer in self._list().items() if key in content and key not in saved}
        for key, digest in digest_parts(compared).items():
            if digest != content[key]:
                raise ValueError(f"the buffer `{key.partition('.')[2]}` has other values than in the start that saved")
        layers = self._name_layers()
        for key, value in saved.items():
            prefix, _, name = key.rpartition(".")
            layer = layers[prefix]
            buffer = getattr(layer, name, None)
            if buffer is not None and (buffer.shape, buffer.dtype) == (value.shape, value.dtype):
                buffer.detach().copy_(value)
            else:  # the layer has replaced or added it
                like = next(self._state.list_modules()[0].parameters()) if buffer is None else buffer
                layer.register_buffer(name, value.to(like.device))
        self._loaded = set(saved)

    def _list(self) -> dict[str, Tensor]:
        """The audit watches those that are not persistent."""
        return {
            f"{prefix}.{name}": buffer
            for prefix, layer in self._name_layers().items()
            for name, buffer in layer.named_buffers(recurse=False, remove_duplicate=False)
            if name not in layer._non_persistent_buffers_set and type(buffer) is Tensor and is_dense(buffer)
        }

    def _name_layers(self) -> dict[str, nn.Module]:
        return {} if self._state.frozen is None else dict(self._state.frozen.name_layers())
