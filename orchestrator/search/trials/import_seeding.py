"""The random generators of an objective's process: the same on all workers for the import, and new for each trial."""

from __future__ import annotations

import gc
import random
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import ModuleType
from typing import Any

from ripieno._shared.run_logging.script_startup.ripieno_import_hook import call_after_import


class ImportGenerators:
    """Seeds what an import would leave to chance, and remembers which generators the module did not seed itself.

    Args:
        seed: The run's seed, or None to take the import's seeds from the system.
    """

    def __init__(self, seed: int | None) -> None:
        self._seed = seed
        self._torch_seed = self._make_source("torch").getrandbits(63) | 1 << 62
        self._numpy_source = self._make_source("numpy")
        self._numpy_seeds: set[int] = set()
        self._numpy_generators: list[Any] = []
        self._has_python_seed = False
        self._python_state: tuple[Any, ...] | None = None

    @contextmanager
    def seed_import(self) -> Iterator[None]:
        """Seed the generators for the import in this context. NumPy and PyTorch are not imported for that."""
        with ExitStack() as stack:
            random.seed(self._make_source("python").getrandbits(128))
            _replace(stack, random, "seed", self._seed_python)
            stack.callback(call_after_import("numpy.random", lambda: self._seed_numpy(stack)))
            stack.callback(call_after_import("torch", self._seed_torch))
            yield
        self._python_state = random.getstate() if self._has_python_seed else None
        if numpy_random := sys.modules.get("numpy.random"):
            generators = (item for item in gc.get_objects() if issubclass(type(item), numpy_random.BitGenerator))
            self._numpy_generators = [item for item in generators if self._lacks_own_seed(item)]

    def reseed(self) -> None:
        """Make the generators like those of a new process: each continues from the module's seed, or gets a new one."""
        if self._python_state is None:
            random.seed()
        else:
            random.setstate(self._python_state)  # a fork has reseeded it
        for generator in self._numpy_generators:
            generator.state = type(generator)().state
        if (torch := sys.modules.get("torch")) and torch.initial_seed() == self._torch_seed:
            torch.default_generator.seed()

    def seed_trial(self, seed: int) -> None:
        """Seed the global generators that the module has imported, even if it has seeded them itself."""
        random.seed(seed)
        if numpy_random := sys.modules.get("numpy.random"):
            numpy_random.seed(seed)
        if torch := sys.modules.get("torch"):
            torch.manual_seed(seed)

    def _make_source(self, library: str) -> random.Random:
        return random.Random(None if self._seed is None else f"{self._seed} import {library}")

    def _seed_python(self, a: Any = None, version: int = 2, *, _seed: Callable[..., None] = random.seed) -> None:
        self._has_python_seed = a is not None
        _seed(a, version)

    def _seed_torch(self) -> None:
        sys.modules["torch"].default_generator.manual_seed(self._torch_seed)

    def _seed_numpy(self, stack: ExitStack) -> None:
        numpy_random = sys.modules["numpy.random"]
        _replace(stack, numpy_random.bit_generator, "randbits", self._draw_numpy_seed)  # for `default_rng()`
        numpy_random.set_bit_generator(numpy_random.MT19937(self._draw_numpy_seed(128)))

    def _draw_numpy_seed(self, bits: int) -> int:
        seed = self._numpy_source.getrandbits(bits)
        self._numpy_seeds.add(seed)
        return seed

    def _lacks_own_seed(self, generator: Any) -> bool:
        entropy = getattr(generator.seed_seq, "entropy", None)
        return isinstance(entropy, int) and entropy in self._numpy_seeds


def _replace(stack: ExitStack, module: ModuleType, name: str, value: object) -> None:
    stack.callback(setattr, module, name, getattr(module, name, None))
    setattr(module, name, value)
