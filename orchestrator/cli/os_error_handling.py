"""Operating system errors in commands: their messages, and standard streams that never make a command fail.

The streams tolerate a closed pipe, a limited encoding, a missing file descriptor, and user code that closes them.
"""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from shutil import disk_usage
from typing import Any, TextIO, cast

UNICODE_ENCODINGS = ("utf-8", "utf8", "utf-16", "utf-32")
STANDARD_STREAM_COUNT = 3  # stdin, stdout and stderr


class TolerantStream:
    """Text stream that silently discards output once its reader is gone."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        try:
            return self._stream.write(text)
        except BrokenPipeError, ValueError:  # ValueError: the stream was closed
            self._redirect_to_null()
            return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        self.write("".join(lines))

    def flush(self) -> None:
        try:
            self._stream.flush()
        except BrokenPipeError, ValueError:
            self._redirect_to_null()

    def close(self) -> None:
        """Flush without closing, because other code shares the stream."""
        self.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def _redirect_to_null(self) -> None:
        """Redirect the stream to /dev/null, including buffered output and writes by native code."""
        devnull = os.open(os.devnull, os.O_WRONLY)
        if self._stream.closed:
            self._stream = os.fdopen(devnull, "w")
        else:
            os.dup2(devnull, self._stream.fileno())
            os.close(devnull)


def wrap_stream(stream: TextIO) -> TextIO:
    """Wrap a stream in `TolerantStream`. Characters that it cannot encode are replaced."""
    if hasattr(stream, "reconfigure"):
        errors = "backslashreplace" if (stream.encoding or "").lower() in UNICODE_ENCODINGS else "replace"
        stream.reconfigure(errors=errors)
    return cast(TextIO, TolerantStream(stream))


def wrap_standard_streams() -> None:
    """Wrap stdout and stderr. Missing standard descriptors are opened on /dev/null, so that no file reuses them."""
    while (number := os.open(os.devnull, os.O_RDWR)) < STANDARD_STREAM_COUNT:
        os.set_inheritable(number, True)
    os.close(number)
    sys.stdout = wrap_stream(sys.stdout or os.fdopen(1, "w", closefd=False))
    sys.stderr = wrap_stream(sys.stderr or os.fdopen(2, "w", closefd=False))


def describe_os_error(error: OSError) -> str:
    """Describe an OSError and its fix. For a full disk, include the free space."""
    reason = error.strerror or str(error)
    if error.errno == errno.EADDRINUSE:
        return (
            f"{reason}. Another process, perhaps an earlier copy of this command, is using that address. Choose "
            "another address with --listen."
        )
    if error.filename is None:
        return f"operating system error: {reason}."
    file = Path(str(error.filename))
    match error.errno:
        case errno.ENOSPC:
            folder = next(parent for parent in file.absolute().parents if parent.is_dir())
            usage = disk_usage(folder)
            free = f"{usage.free / 1e6:,.1f} of {usage.total / 1e6:,.1f} MB"
            return f"cannot write {file}: the disk has {free} free. Free some space, for example by deleting old runs."
        case errno.EDQUOT:
            return f"cannot write {file}: your disk quota is exceeded. Free some space or have the quota raised."
        case errno.EFBIG:
            return f"cannot write {file}: it exceeds the file size limit. Raise the limit with `ulimit -f`."
    return f"operating system error: {reason} ({file})."
