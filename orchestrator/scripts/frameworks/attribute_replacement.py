"""The replacement of an attribute of a framework's object, for the length of a block."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ripieno._shared.private_names import get_private


@contextmanager
def replace_attribute(owner: object, name: str, value: object) -> Iterator[Any]:
    """Set an attribute of an instance within the block, and yield its previous value."""
    before = get_private(owner, name)
    was_own = name in vars(owner)
    setattr(owner, name, value)
    try:
        yield before
    finally:
        if name in vars(owner) and not was_own:
            delattr(owner, name)
        else:
            setattr(owner, name, before)
