"""Values of which each trial gets its own copy, while the memory of large arrays is shared until it is written."""

from __future__ import annotations

import mmap
import os
import pickle
import weakref
from collections.abc import Mapping
from copy import deepcopy
from tempfile import TemporaryFile
from typing import Any

import ray

from ripieno.orchestrator.search.trials.objective_pickling import dump_bytes
from ripieno.orchestrator.search.trials.ray_in_trials import has_ray_objects

SHARED_BYTES = 1 << 20  # smaller arrays are copied


class TrialParameters:
    """Named values in the script. In a trial's process, they are unpickled as `_ReceivedParameters`."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._values = values

    def copy(self) -> Mapping[str, Any]:
        return deepcopy(self._values)

    def __reduce__(self) -> tuple[Any, ...]:
        buffers: list[bytes] = []

        def is_in_band(buffer: pickle.PickleBuffer) -> bool:
            if buffer.raw().nbytes < SHARED_BYTES:
                return True
            buffers.append(buffer.raw().tobytes())
            return False

        return _ReceivedParameters, (dump_bytes(self._values, buffer_callback=is_in_band), buffers)


def load_arguments(parameters: TrialParameters) -> dict[str, Any]:
    """Return a trial's copy of the values of `with_parameters`. As in Tune, a reference stands for its value."""
    values = parameters.copy()
    return {name: ray.get(value) if isinstance(value, ray.ObjectRef) else value for name, value in values.items()}


class _ReceivedParameters:
    """The first copy is loaded at once, so that forked trials inherit it with its imports."""

    def __init__(self, pickled: bytes, buffers: list[bytes]) -> None:
        self._pickled = pickled
        self._file = TemporaryFile()  # noqa: SIM115
        weakref.finalize(self, self._file.close)
        self._parts = []
        for buffer in buffers:
            start = self._file.seek(-self._file.tell() % mmap.PAGESIZE, os.SEEK_CUR)
            self._parts.append(slice(start, start + self._file.write(buffer)))
        self._file.flush()
        self._unused = [] if has_ray_objects(pickled) else [self._load()]  # a connection to Ray cannot be forked

    def copy(self) -> Mapping[str, Any]:
        return self._unused.pop() if self._unused else self._load()

    def __reduce__(self) -> tuple[Any, ...]:
        return TrialParameters(self._load()).__reduce__()

    def _load(self) -> Mapping[str, Any]:
        memory = memoryview(mmap.mmap(self._file.fileno(), 0, access=mmap.ACCESS_COPY) if self._parts else b"")
        values: Mapping[str, Any] = pickle.loads(self._pickled, buffers=[memory[part] for part in self._parts])
        return values
