"""The file that gets the notices of Ray's core, such as the one about its token, instead of the terminal."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from logging.handlers import RotatingFileHandler

from ripieno._shared.state_home import find_state_home

CORE_LOGGER = "ray._private"
"""`ray.init` removes the handlers of "ray" itself, whose other children are the libraries that user code calls."""

FILE_NAME = "ray.log"
MAX_BYTES = 1 << 20
FORMAT = "%(asctime)s %(levelname)s pid %(process)d %(name)s: %(message)s"


class _LogFile(RotatingFileHandler):
    """A log file that several processes share, and that must not disturb a run if it cannot be written."""

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802
        """Drop the record."""


@contextmanager
def log_ray_to_file() -> Iterator[None]:
    """Write the records of Ray's core to a file during the context. Only its errors also go to stderr."""
    logger = logging.getLogger(CORE_LOGGER)
    handlers: list[logging.Handler] = [_ErrorOutput(logging.ERROR)]
    with suppress(OSError, RuntimeError):  # no writable home folder
        if (folder := find_state_home()).is_absolute():
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            file = _LogFile(folder / FILE_NAME, maxBytes=MAX_BYTES, backupCount=1, encoding="utf-8", delay=True)
            file.setFormatter(logging.Formatter(FORMAT))
            handlers.append(file)
    propagates = logger.propagate
    logger.propagate = False
    for handler in handlers:
        logger.addHandler(handler)
    try:
        yield
    finally:
        logger.propagate = propagates
        for handler in handlers:
            logger.removeHandler(handler)
            handler.close()


class _ErrorOutput(logging.Handler):
    """A handler that prints as Python does without one: to the present `sys.stderr`, which a live view replaces."""

    def emit(self, record: logging.LogRecord) -> None:
        if logging.lastResort is not None:
            logging.lastResort.handle(record)
