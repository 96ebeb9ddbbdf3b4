"""RNG seeding. Except for privacy noise, random draws depend on the run's seed and never on a worker's history."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from hashlib import sha256
from secrets import randbits

import numpy
import torch

_claimed = False
_depth = 0  # nesting depth of `seed_rngs`


def derive_seed(seed: int, purpose: str, number: int) -> int:
    """Derive a seed in [0, 2^63) that is independent of those for other purposes and numbers."""
    return int.from_bytes(sha256(f"{seed} {purpose} {number}".encode()).digest()[:8], "big") >> 1


def make_secret_rng() -> numpy.random.Generator:
    """Return a generator for privacy noise, keyed with 128 bits from the operating system that are never stored."""
    return numpy.random.Generator(numpy.random.Philox(key=randbits(128)))


def claim_generators() -> None:
    """Declare that this process serves a single run, so the global RNG states need not be restored."""
    global _claimed  # process-wide, like the generators
    _claimed = True


@contextmanager
def seed_rngs(seed: int, device: torch.device) -> Iterator[None]:
    """Seed the global RNGs of torch, `random` and numpy inside the block, and restore them afterwards.

    For models on `device` this equals `torch.manual_seed`. It is not thread-safe. Torch's default dtype is restored
    too, so that setting it in `Task.data` does not affect models. After `claim_generators`, the RNGs are restored only
    in nested blocks.

    Cost: 70 µs on the CPU, mostly for numpy's state; 7 µs if nothing is restored.
    """
    global _depth
    dtype = torch.get_default_dtype()
    restore = save_rngs(device) if _depth or not _claimed else None
    _depth += 1
    try:
        torch.default_generator.manual_seed(seed)  # torch.manual_seed visits every backend, which takes 70 µs
        if device.type != "cpu":
            backend = torch.get_device_module(device)
            with backend.device(device):
                backend.manual_seed(seed)
        random.seed(seed)
        numpy.random.seed(seed % 2**32)
        yield
    finally:
        _depth -= 1
        torch.set_default_dtype(dtype)
        if restore is not None:
            restore()


def save_rngs(device: torch.device) -> Callable[[], None]:
    """Return a function that restores the present states of the global RNGs."""
    python, arrays, host = random.getstate(), numpy.random.get_state(), torch.get_rng_state()
    on_device = None if device.type in ("cpu", "meta") else torch.get_device_module(device).get_rng_state(device)

    def restore() -> None:
        random.setstate(python)
        numpy.random.set_state(arrays)
        torch.set_rng_state(host)
        if on_device is not None:
            torch.get_device_module(device).set_rng_state(on_device, device)

    return restore
