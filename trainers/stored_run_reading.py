"""Reading of a stored run's data. Its code is kept as it was, so it cannot pass the arguments that exist now."""

from __future__ import annotations

import codecs
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from ripieno._shared.behaviors import BEHAVIOR

UNDECLARED = ""
"""The encoding of the files of a run that began before readers had the argument `encoding`."""

_behavior = ContextVar("behavior", default=BEHAVIOR)


@contextmanager
def read_as(behavior: int) -> Iterator[None]:
    """Let the datasets that the block creates belong to a run of this behavior version."""
    token = _behavior.set(behavior)
    try:
        yield
    finally:
        _behavior.reset(token)


def get_reading_behavior() -> int:
    """Return the behavior version of the run whose task is creating a dataset."""
    return _behavior.get()


def recall_encoding(content: bytes) -> str:
    """Return the encoding in which such a run has read a file."""
    if content.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "utf-32"
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    return "utf-8-sig" if content.decode(errors="ignore").encode() == content else "cp1252"
