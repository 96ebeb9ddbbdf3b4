"""The numbers of `enumerate(loader)` on a rank that joins in the middle of an epoch.

Python's `enumerate` counts what it is given, and running the loop's body for the earlier batches would take long and
have effects. So until a new rank gets its first batch, the modules with the loop use an `enumerate` that can jump.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from threading import get_ident
from time import sleep
from typing import Any

from ripieno.orchestrator.scripts.script_lines import list_script_frames

HEAD_START_S = 1.0
"""The time for the loop to begin its enumeration, after it has started a thread that prefetches."""


def list_enumerating_modules() -> list[str]:
    """Return the modules of the calling functions that use `enumerate`."""
    frames = (frame for frame in list_script_frames() if "enumerate" in frame.f_code.co_names)
    return sorted({frame.f_globals.get("__name__", "") for frame in frames})


class Numbering:
    """Replaces `enumerate` in these modules, until `finish`."""

    def __init__(self, modules: Sequence[str] = ()) -> None:
        self._skipped = 0
        self._thread = get_ident()
        loaded = [vars(sys.modules[name]) for name in modules if name in sys.modules]
        self._namespaces = [namespace for namespace in loaded if "enumerate" not in namespace]
        for namespace in self._namespaces:
            namespace["enumerate"] = self._enumerate

    def skip(self, count: int) -> None:
        """Add to the numbers of the enumerations that are waiting for the loader's next batch."""
        if count and self._namespaces and get_ident() != self._thread:
            sleep(HEAD_START_S)
        self._skipped += count

    def finish(self) -> None:
        while self._namespaces:
            del self._namespaces.pop()["enumerate"]

    def _enumerate(self, iterable: Iterable[Any], start: int = 0) -> Iterator[tuple[int, Any]]:
        if start not in (0, 1):  # the script has computed the position itself
            return enumerate(iterable, start)
        skipped = self._skipped
        return self._count(iter(iterable), start, skipped)

    def _count(self, items: Iterator[Any], number: int, skipped: int) -> Iterator[tuple[int, Any]]:
        for item in items:
            number += self._skipped - skipped
            yield number, item
            number += 1
            skipped = self._skipped
