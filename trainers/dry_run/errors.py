"""Errors that dry-run checks raise to report a finding."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from ripieno.trainers.dry_run.error_descriptions import describe_user_error
from ripieno.trainers.errors import FreezePatternUnmatched, TrainersError
from ripieno.trainers.exit_guard import is_shutdown_request

USER_ERRORS = (Exception, SystemExit)
"""Exceptions to catch from user code."""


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
    except (CheckFailed, FreezePatternUnmatched):
        raise
    except TrainersError as error:
        raise CheckFailed(f"{call}: {str(error).rstrip('.')}") from error
    except BaseException as error:
        if is_shutdown_request(error):
            raise
        raise CheckFailed(f"{call} raises {describe_user_error(error)}{given}", raised=True) from error
