"""Attribution of device errors to the work item or to the GPU."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable

MAX_ERRORS = 3
"""A GPU is faulty once this many different work items have failed on it and on no other GPU."""


def is_assertion(message: str) -> bool:
    """Return whether a device error is a failed assertion in a kernel, such as an index out of range."""
    return "device-side assert" in message


class FaultyGpuDetector:
    """Counts device errors other than assertions, which are never the GPU's fault."""

    def __init__(self) -> None:
        self._failed_on: defaultdict[int, set[Hashable]] = defaultdict(set)  # by work id

    def record(self, gpu: Hashable, work_id: int) -> bool:
        """Record an error and return whether the GPU is faulty."""
        self._failed_on[work_id].add(gpu)
        return sum(gpus == {gpu} for gpus in self._failed_on.values()) >= MAX_ERRORS
