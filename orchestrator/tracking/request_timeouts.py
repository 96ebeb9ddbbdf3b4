"""The timeout of MLflow's HTTP requests in the writer process, which MLflow reads from the environment."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

VARIABLE = "MLFLOW_HTTP_REQUEST_TIMEOUT"
FIRST_TIMEOUT_S = 3
"""Short, so that a server that hangs is named in the summary. A value in the user's environment replaces it."""

LONGEST_TIMEOUT_S = 120
CATCHING_UP_TIMEOUT_S = 60
SUBMITTED_TIMEOUT_S = 20  # many runs start at once, and their early retries would keep a busy server from recovering
UPLOAD_TIMEOUT_S = 3600


def get_timeout_s() -> int:
    """Return the present timeout."""
    text = os.environ.get(VARIABLE, "")
    return int(text) if text.isdecimal() else FIRST_TIMEOUT_S


def raise_timeout(timeout_s: int) -> None:
    """Make the timeout at least this long."""
    os.environ[VARIABLE] = str(max(timeout_s, get_timeout_s()))


def adapt_timeout(error: Exception) -> None:
    """Double the timeout if it caused this error, since the server may be slow and not down."""
    if "Read timed out" in str(error) or "timeout exception" in str(error):
        raise_timeout(min(2 * get_timeout_s(), LONGEST_TIMEOUT_S))


@contextmanager
def extend_timeout(timeout_s: int) -> Iterator[None]:
    """Make the timeout at least this long within the block."""
    before_s = get_timeout_s()
    raise_timeout(timeout_s)
    try:
        yield
    finally:
        os.environ[VARIABLE] = str(before_s)
