"""Client of this host's fork server, which it starts on demand."""

from __future__ import annotations

import fcntl
import importlib
import json
import os
import secrets
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from stat import S_IMODE
from tempfile import gettempdir
from typing import NamedTuple, Self

from ripieno._shared.paused_gc import pause_gc
from ripieno.cluster.child_process_entry_points import make_python_command, make_pythonpath_env
from ripieno.cluster.fork_hooks import cancel_close_on_fork, close_on_fork
from ripieno.cluster.forkserver.daemonization import fork_daemon
from ripieno.cluster.forkserver.protocol import HEAD, Request
from ripieno.cluster.pickled_messages import accept_other_releases
from ripieno.cluster.runtime_environment import CONFINED_VARIABLE, set_variables

PREFIX = "ripieno-zygote-"
SOCKET, LOCK = "socket", "lock"
FORK_SERVER_ENV = "RIPIENO_ZYGOTE"
"""Environment variable of every forked process: its fork server, as JSON."""


class ForkServerUnavailable(Exception):
    """The fork server could not be started, or exited before forking."""

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(name, problem)
        self.name, self.problem = name, problem

    def __str__(self) -> str:
        return f"the fork server {self.name}, which starts workers on this host, is unavailable: {self.problem}"


class ChildEnded(Exception):
    """A forked process exited abnormally.

    Attributes:
        status: Exit status as in `subprocess`, or None if the fork server died too.
        error: The repr of its or the fork server's uncaught exception, or "".
    """

    def __init__(self, status: int | None, error: str = "") -> None:
        super().__init__(status, error)
        self.status, self.error = status, error

    def __str__(self) -> str:
        if self.status is None:
            return "ended because its fork server died" + (f" with {self.error}" if self.error else "")
        return f"ended with {self.error or f'status {self.status}'}"


class Inheritance(NamedTuple):
    """The environment and start-up hooks of a fork server and its children.

    Attributes:
        variables: Their environment, with PYTHONPATH.
        confine: Called in a new server's process, before it executes Python.
        fork: Starts a server in another way, given its listening socket and its folder.
    """

    variables: Mapping[str, str]
    confine: Callable[[], None] | None = None
    fork: Callable[[int, Path], None] | None = None


class Child:
    """Handle of a forked process. Closing it, or this process's death, kills the child unless `outlives` was set."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection, self._unread = connection, b""
        close_on_fork(connection.fileno())  # a process forked by user code would keep the child alive
        self._pid: int | None = None
        self._error = ""
        self._status: int | None = None
        self.on_close: Callable[[], None] = lambda: None

    @property
    def pid(self) -> int:
        """The process id; blocks until the fork. Raises ChildEnded if the fork never happens."""
        while self._pid is None:
            self._listen(None)
        return self._pid

    def wait(self, timeout_s: float | None = None) -> None:
        """Wait for the process to exit. Raises ChildEnded on failure, or TimeoutError."""
        last_s = None if timeout_s is None else time.monotonic() + timeout_s
        while self._status is None:
            self._listen(None if last_s is None else max(0.001, last_s - time.monotonic()))
        if self._status:
            raise ChildEnded(self._status, self._error)

    def kill(self) -> None:
        """Send SIGKILL if the process is running. Does not wait."""
        if self._pid is not None and self._status is None:
            with suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGKILL)

    def close(self) -> None:
        cancel_close_on_fork(self._connection.fileno())
        self._connection.close()
        self.on_close()

    def detach(self) -> None:
        """Close the handle of a process that `outlives`, once it exists. Raises ChildEnded if it never does."""
        with self:
            assert self.pid

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _listen(self, timeout_s: float | None) -> None:
        """Read the next status messages. Raises ChildEnded if the connection closed, or TimeoutError."""
        self._connection.settimeout(timeout_s)
        try:
            received = self._connection.recv(1 << 16)
        except ConnectionResetError:
            received = b""
        if not received:
            raise ChildEnded(None, self._error)
        *lines, self._unread = (self._unread + received).split(b"\n")
        for text in map(json.loads, lines):
            self._pid = text.get("pid", self._pid)
            self._error = text.get("told", self._error)
            self._status = text.get("status", self._status)


@accept_other_releases
@dataclass(frozen=True, slots=True)
class ForkServer:
    """Handle of a fork server. There is one per name and host, started by its first user.

    Attributes:
        modules: Modules to preload.
        environment: Variables to set before preloading.
    """

    name: str
    modules: Sequence[str] = ()
    environment: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def new(cls, modules: Sequence[str] = (), environment: Mapping[str, str] = {}) -> Self:
        """Return a handle with a unique name."""
        return cls(secrets.token_hex(6), modules, environment)

    @classmethod
    def get_inherited(cls) -> Self | None:
        """Return the fork server of this process or an ancestor, if any."""
        return cls(**json.loads(os.environ[FORK_SERVER_ENV])) if FORK_SERVER_ENV in os.environ else None

    def acquire(self, inheritance: Inheritance | None = None) -> socket.socket:
        """Start the server if necessary, and return a socket that keeps it alive. Raises ForkServerUnavailable.

        Cost: 0.1 s.
        """
        inheritance = inheritance or Inheritance(os.environ | make_pythonpath_env())
        try:
            with _lock_folder(self.name, inheritance.variables) as (folder, address):
                connection = socket.socket(socket.AF_UNIX)
                try:
                    connection.connect(address)
                except OSError:
                    self._start(folder, address, inheritance)
                    connection.connect(address)
                return connection
        except (OSError, subprocess.SubprocessError, ChildEnded) as error:
            raise ForkServerUnavailable(self.name, str(error)) from error

    def start_from_this_process(self, shared: Sequence[str], reset: Callable[[], None]) -> socket.socket:
        """Import modules here and start a new server as a fork of this process, so that both share their memory.

        This process must have no other Python thread, and must not have initialized CUDA, gRPC, Ray or OpenMP.

        Args:
            shared: Those of `modules` that this process needs too.
            reset: Called in the server, to undo settings of this process that children must not inherit.
        Returns:
            A socket that keeps the server alive.
        Raises:
            ImportError, OSError: The server was not started.
        """
        with set_variables(self.environment):
            with pause_gc():
                for module in shared:
                    importlib.import_module(module)
            with _lock_folder(self.name, os.environ) as (folder, address), _listen(folder, address) as listener:
                fork_daemon(self.name, listener.fileno(), folder, self.modules, reset)
                connection = socket.socket(socket.AF_UNIX)
                connection.connect(address)
                return connection

    def fork(
        self,
        entry: str,
        argument: str,
        *,
        name: str = "ripieno",
        path: Sequence[str] = (),
        environment: Mapping[str, str] = {},
        folder: str = "",
        streams: tuple[int, int, int] = (0, 1, 2),
        outlives: bool = False,
        inheritance: Inheritance | None = None,
    ) -> Child:
        """Fork a process on this host that calls an entry point; see `call_entry`. Does not
        block.

        Args:
            name: Process name, truncated to 15 bytes.
            environment: Added to this process's environment.
            folder: Working directory. Default: this process's.
            streams: Descriptors for stdin, stdout and stderr.
            outlives: Keep running after this process and the fork server exit.
            inheritance: Stands for this process's environment.

        Raises:
            ForkServerUnavailable: The fork server is unavailable.
        """
        niceness = os.getpriority(os.PRIO_PROCESS, 0)
        inherited = inheritance.variables if inheritance else os.environ
        confined = {name: inherited[name] for name in (CONFINED_VARIABLE,) if name in inherited}
        variables = {**inherited, **environment, **confined, FORK_SERVER_ENV: json.dumps(asdict(self))}
        request = Request(
            entry, argument, name, path, variables, folder or str(Path.cwd()), niceness, _get_umask()
        ).to_bytes()
        connection = self.acquire(inheritance)
        try:
            socket.send_fds(connection, [HEAD.pack(len(request), outlives)], streams)
            connection.sendall(request)
        except OSError as error:  # the idle server was just exiting
            connection.close()
            raise ForkServerUnavailable(self.name, str(error)) from error
        return Child(connection)

    def _start(self, folder: Path, address: str, inheritance: Inheritance) -> None:
        environment = {**inheritance.variables, **self.environment}
        with _listen(folder, address) as listener:
            if inheritance.fork is not None:
                inheritance.fork(listener.fileno(), folder)
                return
            command = make_python_command(
                "ripieno.cluster.forkserver", str(listener.fileno()), str(folder), *self.modules
            )
            subprocess.run(
                command,
                env=environment,
                cwd="/",  # do not keep any folder in use
                stdin=subprocess.DEVNULL,
                pass_fds=[listener.fileno()],
                preexec_fn=inheritance.confine,
                check=True,
            )


@contextmanager
def _listen(folder: Path, address: str) -> Iterator[socket.socket]:
    (folder / SOCKET).unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address)
        listener.listen(128)
        yield listener


def _get_umask() -> int:
    """Return this process's umask. `os.umask` would change it briefly for all threads."""
    status = Path("/proc/self/status").read_text()
    return int(status.partition("Umask:")[2].split()[0], 8)


@contextmanager
def _lock_folder(name: str, variables: Mapping[str, str]) -> Iterator[tuple[Path, str]]:
    """Lock the private folder of a fork server with these variables, and yield it with its socket address."""
    folder = Path(variables.get(CONFINED_VARIABLE) or gettempdir()) / f"{PREFIX}{name}"
    folder.mkdir(mode=0o700, exist_ok=True)
    found = folder.lstat()
    if (found.st_uid, S_IMODE(found.st_mode)) != (os.getuid(), 0o700):
        raise OSError(f"{folder} must be owned by this user and have mode 700")
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        with (folder / LOCK).open("ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield folder, f"/proc/self/fd/{descriptor}/{SOCKET}"  # short, however long the folder's path is
    finally:
        os.close(descriptor)
