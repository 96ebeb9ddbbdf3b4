"""The place in the user's script from which Ripieno was called, for messages."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from types import FrameType

LIBRARIES = {
    *("ripieno", "torch", "accelerate", "transformers", "lightning", "pytorch_lightning", "deepspeed", "ray"),
    *("tqdm", "contextlib"),
}


def list_script_frames() -> Iterator[FrameType]:
    """Yield this thread's frames outside Ripieno and the training libraries, innermost first."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").partition(".")[0] not in LIBRARIES:
            yield frame
        frame = frame.f_back


def find_line() -> str:
    """Return the innermost line of the script, as in "train.py:31"."""
    frame = next(list_script_frames(), None)
    return "the script" if frame is None else f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"
