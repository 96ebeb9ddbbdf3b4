"""The working directory of user code that runs inside the engine or a CLI command, also on resume and replay."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import chdir, contextmanager, suppress
from pathlib import Path

from ripieno._shared.run_logging import contain_logging
from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.trainers.user_code_exit_guard import intercept_exits, is_shutdown_request

_user_directories: dict[Path, Path] = {}
"""The working directory that user code last used, keyed by the caller's working directory."""


@contextmanager
def isolate_user_code() -> Iterator[None]:
    """Run user code with its own working directory, so that its `chdir` does not affect the caller. Not reentrant.

    Its logging calls are discarded, unless the caller has given them a destination.

    Exceptions propagate. A BaseException such as SystemExit becomes a RuntimeError, unless this process was asked to
    exit.
    """
    cwd = Path.cwd()
    with suppress(OSError):  # the directory may no longer exist
        os.chdir(_user_directories.get(cwd, cwd))
    try:
        with intercept_exits(), contain_logging():
            yield
    except Exception:
        raise
    except BaseException as error:
        if is_shutdown_request(error):
            raise
        raise RuntimeError(f"{type(error).__name__}: {error}".rstrip(": ")) from error
    finally:
        with suppress(OSError):
            _user_directories[cwd] = Path.cwd()
        os.chdir(cwd)


@contextmanager
def use_original_directory(started: Started) -> Iterator[None]:
    """Change to the run's original working directory, if it still exists, so that relative paths resolve as before."""
    if Path(started.folder).is_dir():
        with chdir(started.folder):
            yield
    else:
        so = "relative paths resolve against the current directory"
        Warn.AS_WRITTEN.emit("working_directory_gone", folder=started.folder, so=so)
        yield


def locate_working_directory(started: Started) -> str:
    """Return the folder that `use_original_directory` leaves an engine in."""
    return started.folder if Path(started.folder).is_dir() else str(Path.cwd())
