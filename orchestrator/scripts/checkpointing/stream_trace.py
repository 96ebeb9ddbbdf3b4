"""The notes by which a loader that is used as it is gives the same batches when a resumed script reads it again.

The loop draws from the global generators between two batches, and the replay does not. A loader that draws from them
too, such as one that shuffles again for its second pass, needs their states of that moment.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import count, islice
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ripieno.orchestrator.scripts.loading.data_order import compute_digest

MAX_DRAWS = 2048
"""A state takes up to 6 KB. After that many, the latest batch shows whether the replay has worked."""

SAMPLED_ELEMENTS = 256
SAMPLED_ITEMS = 16
WRITERS: dict[str, Callable[[Any], object]] = {
    "python": random.setstate,
    "numpy": np.random.set_state,
    "cpu": torch.set_rng_state,
}


class StreamTrace:
    """One pass.

    Args:
        replayed: The `draws` of the pass that has saved.

    Attributes:
        draws: The states of the generators from which the loader drew, by the number of batches before that.
    """

    def __init__(self, replayed: Mapping[int, Mapping[str, Any]]) -> None:
        self.draws: dict[int, dict[str, Any]] = {}
        self._replayed = replayed
        self._latest: Any = None

    def follow(self, loader: Iterable[Any]) -> Iterator[Any]:
        batches: Iterator[Any] | None = None
        left = _read_generators()
        for position in count():
            for name, state in self._replayed.get(position, {}).items():
                WRITERS[name](state)
            before = _read_generators()
            batches = iter(loader) if batches is None else batches
            try:
                batch = next(batches)
            except StopIteration:
                return
            after = _read_generators()
            shared = [name for name, (_, key) in before.items() if left[name][1] != key != after[name][1]]
            if shared and len(self.draws) < MAX_DRAWS:
                self.draws[position] = {name: before[name][0] for name in shared}
            left = after
            self._latest = _sample(batch)
            yield batch

    def digest_latest(self) -> int:
        return compute_digest(self._latest)


def _read_generators() -> dict[str, tuple[Any, Any]]:
    """Return each generator's state, and a form of it that can be compared."""
    python = random.getstate()
    numpy: Any = np.random.get_state()
    cpu = torch.get_rng_state()
    return {
        "python": (python, python),
        "numpy": (numpy, (numpy[1].tobytes(), *numpy[2:])),
        "cpu": (cpu, cpu.numpy().tobytes()),
    }


def _sample(batch: Any) -> Any:
    """Return a small copy, since the loop may change a batch. No device has to wait for it."""
    if type(batch) is Tensor and batch.layout is torch.strided and not batch.is_nested:
        return batch.detach().flatten()[:: batch.numel() // SAMPLED_ELEMENTS + 1].clone()
    if type(batch) is np.ndarray:
        return batch.flat[:: batch.size // SAMPLED_ELEMENTS + 1]
    if isinstance(batch, Mapping):
        return {key: _sample(value) for key, value in islice(batch.items(), SAMPLED_ITEMS)}
    if isinstance(batch, list | tuple):
        return list(map(_sample, batch[:SAMPLED_ITEMS]))
    return batch if isinstance(batch, str | bytes | int | float) else None
