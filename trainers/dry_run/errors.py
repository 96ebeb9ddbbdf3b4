"""Errors that dry-run checks raise to report a finding, with one-line descriptions of users' exceptions and batches."""

from __future__ import annotations

import sysconfig
import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from torch import Tensor

from ripieno.trainers.determinism import explain_nondeterminism
from ripieno.trainers.errors import FreezePatternUnmatched, TrainersError
from ripieno.trainers.user_code_exit_guard import is_shutdown_request

USER_ERRORS = (Exception, SystemExit)
"""Exceptions to catch from user code."""

MAX_MESSAGE_LENGTH = 300  # maximum message length in characters
LIBRARY_FOLDERS = tuple(
    {Path(__file__).parent.parent, *(Path(sysconfig.get_path(name)) for name in ("stdlib", "purelib", "platlib"))}
)


class CheckFailed(TrainersError):
    """A failed check. `problem` is a clause; `raised` is True if the user's code raised an exception."""

    def __init__(self, problem: str, raised: bool = False) -> None:
        super().__init__(problem, raised)
        self.problem, self.raised = problem, raised

    def __str__(self) -> str:
        return self.problem


class TooFewSamples(CheckFailed):
    """A check failed on a few samples but may succeed on all of them."""


@contextmanager
def report_user_errors(call: str, given: str = "") -> Iterator[None]:
    """Convert every exception raised inside, except FreezePatternUnmatched, to CheckFailed.

    Args:
        call: The user's function call, for the message.
        given: Text appended to the message.
    """
    try:
        yield
    except CheckFailed, FreezePatternUnmatched:
        raise
    except TrainersError as error:
        raise CheckFailed(f"{call}: {str(error).rstrip('.')}") from error
    except BaseException as error:
        if is_shutdown_request(error):
            raise
        raise CheckFailed(f"{call} raises {describe_user_error(error)}{given}", raised=True) from error


def describe_user_error(error: BaseException) -> str:
    """Format an exception with its innermost user frame: "ValueError: bad (task.py:7)"."""
    try:
        message = explain_nondeterminism(error) or " ".join(str(error).split()).rstrip(".")
    except Exception:  # a user's exception may have a broken __str__
        message = ""
    message = message if len(message) <= MAX_MESSAGE_LENGTH else f"{message[:MAX_MESSAGE_LENGTH]}…"
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if _is_user_file(frame.filename)]
    where = f" ({frames[-1].filename}:{frames[-1].lineno})" if frames else ""
    return f"{type(error).__name__}{': ' if message else ''}{message}{where}"


def describe_batch(batch: object) -> str:
    """Format the dtypes and shapes of a batch: "(float32 [8, 64], int64 [8])"."""
    if isinstance(batch, Tensor):
        return f"{str(batch.dtype).removeprefix('torch.')} {list(batch.shape)}"
    if isinstance(batch, Mapping):
        return f"{{{', '.join(f'{name}: {describe_batch(value)}' for name, value in batch.items())}}}"
    if isinstance(batch, Sequence) and not isinstance(batch, str):
        inside = [describe_batch(value) for value in batch[:4]]
        return f"({', '.join(inside)}{', …' if len(batch) > len(inside) else ''})"
    return type(batch).__name__


def _is_user_file(file: str) -> bool:
    """Return True unless the file belongs to Ripieno, the standard library or an installed package."""
    path = Path(file)
    return path.is_absolute() and not any(path.is_relative_to(folder) for folder in LIBRARY_FOLDERS)
