"""Fewer garbage collections in an engine's process."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

from ripieno.orchestrator.shared_contexts import share_between_threads

GC_THRESHOLD = 100_000  # net allocations between garbage collections


@contextmanager
@share_between_threads
def collect_rarely() -> Iterator[None]:
    """Raise the collector's threshold. Imports and results create many objects and few cycles."""
    thresholds = gc.get_threshold()
    gc.set_threshold(GC_THRESHOLD, *thresholds[1:])
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
