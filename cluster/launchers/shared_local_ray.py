"""A private Ray instance shared by several local processes, run by a daemon that outlives them."""

from __future__ import annotations

import fcntl
import os
import secrets
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from ripieno.cluster.child_process_entry_points import make_python_command, make_pythonpath_env
from ripieno.cluster.fork_hooks import cancel_close_on_fork, close_on_fork
from ripieno.cluster.runtime_environment import PRIVATE_RAY_ENV

READY_S = 120.0
"""Start-up timeout. Usually 6 s, but a busy machine may need three attempts of 30 s."""


@contextmanager
def use_shared_ray(file: Path) -> Iterator[Callable[[], Mapping[str, str]]]:
    """Provide a shared Ray instance on loopback, with its own token.

    The instance runs while any process is inside this context or a driver is connected, and a few seconds longer. Its
    users do their own CPU accounting.

    Args:
        file: Stores the instance's token and address. A lock file is created next to it.

    Yields:
        A function that waits for the instance, restarts it if it died, and returns the environment variables needed to
        connect. The function raises TimeoutError.
    """
    file.touch(0o600)  # it will hold a secret
    with file.with_suffix(".used").open("ab") as used:
        close_on_fork(used.fileno())
        fcntl.flock(used, fcntl.LOCK_SH)  # waits for an instance that is shutting down
        _ensure_daemon(file, used.name)

        def environment() -> Mapping[str, str]:
            last_s = time.monotonic() + READY_S
            while time.monotonic() < last_s:
                _ensure_daemon(file, used.name)
                with suppress(ValueError):
                    token, address = file.read_text().split()
                    return {"RAY_ADDRESS": address, PRIVATE_RAY_ENV: "1", **_make_auth_env(token)}
                time.sleep(0.05)
            raise TimeoutError(f"Ray did not start within {READY_S:g} s")

        try:
            yield environment
        finally:
            cancel_close_on_fork(used.fileno())


def _ensure_daemon(file: Path, used: str) -> None:
    """Start the daemon unless it is running. It inherits the lock on `file`."""
    with file.open("ab+") as kept:
        try:
            fcntl.flock(kept, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        token = secrets.token_hex(32)
        kept.truncate(0)
        kept.write(f"{token} ".encode())
        kept.flush()
        subprocess.run(
            make_python_command("ripieno.cluster.ray_daemon", str(kept.fileno()), used),
            env={**os.environ, **make_pythonpath_env(), **_make_auth_env(token)},
            cwd="/",  # do not keep the caller's folder in use
            stdin=subprocess.DEVNULL,
            pass_fds=[kept.fileno()],
            check=True,
        )


def _make_auth_env(token: str) -> Mapping[str, str]:
    """Return Ray's variables for token authentication. The last one selects a single node on loopback."""
    return {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": token, "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}
