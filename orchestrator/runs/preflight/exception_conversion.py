"""Conversion of a check's unexpected exception into a validation error."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys

MAX_ERROR_LENGTH = 200  # characters of the exception's message


def run_guarded[**P](
    keys: Keys, check: Callable[P, Iterable[Violation]], *args: P.args, **kwargs: P.kwargs
) -> Iterator[Violation]:
    """Run a check and yield its errors. If it raises, yield an error for `keys` instead."""
    try:
        yield from check(*args, **kwargs)
    except (Exception, SystemExit) as error:
        message = " ".join(str(error).split())[:MAX_ERROR_LENGTH].rstrip(".")
        description = f"{type(error).__name__}{': ' if message else ''}{message}"
        yield Violation(
            (keys,),
            f"{format_keys(keys)}: could not be checked ({description}), so the run was not started. "
            "Check that setting; if it is valid, report this as an internal error.",
        )
