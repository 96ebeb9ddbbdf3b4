"""This process's one connection to Ray: to a cluster that is there, or to one of its own on this machine."""

from __future__ import annotations

import logging
import os
import secrets
import signal
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import gettempdir
from threading import current_thread, main_thread
from typing import Any

import ray
from ray._private import ray_constants
from ray.exceptions import AuthenticationError

from cluster.launchers.errors import NoCluster, NotStarted, TokenRefused
from cluster.launchers.head import read_environment, require_head
from cluster.reaping import reap
from cluster.shared_memory import SharedFolder

SMALL: Mapping[str, Any] = {
    "object_store_memory": 100 << 20,  # no value ever goes through it
    "include_dashboard": False,
}
"""A Ray of our own."""

PREFIX = "ripieno-ray-"
"""How the folders begin of those Rays, in the system's folder for temporary files."""

LONGEST_PARENT = 16
"""Characters of that one's name: with ours Ray adds 90, and a socket's path has 107."""

ATTEMPTS = 3
"""At starting one: on a busy machine Ray gives up on its own processes after 30 s."""

OWN = "local"
"""Has Ray start one of our own."""


@contextmanager
def connected(address: str | None, cpus: int = 0, actors: int = 0) -> Iterator[None]:
    """Connects, and disconnects again; a process that is connected already stays so and is left alone.

    address: host:port, or "auto" for a cluster that runs on this machine; None: a Ray of our own with `cpus` CPU
        tokens, which ends with this process, however it ends.
    actors: that it will soon be asked for; their processes are begun at once.
    Raises:
        NoCluster. NotStarted. TokenRefused: it is there, and has another token or wants one.
    """
    if ray.is_initialized():
        yield
        return
    before = signal.getsignal(signal.SIGTERM)
    logging.getLogger("ray._private.worker").addFilter(_not_of_signals)
    with ExitStack() as stack:
        if address is None:
            os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
            logging.getLogger("ray._private.authentication").setLevel(logging.ERROR)  # warns that its tokens are on
            stack.enter_context(_own(cpus, actors))
        else:
            read_environment()
            if address != "auto":
                require_head(address)
            _init(address)
        stack.callback(ray.shutdown)
        if current_thread() is main_thread():
            signal.signal(signal.SIGTERM, before)  # Ray's own would end a driver that wants to take a snapshot
        yield


@contextmanager
def _own(cpus: int, actors: int) -> Iterator[None]:
    """Started in a folder of its own, and again where that failed or took too long, at last as Ray does by itself.

    Raises NotStarted.
    """
    for left in reversed(range(ATTEMPTS)):
        with ExitStack() as stack:
            options = {"num_cpus": cpus, "_temp_dir": stack.enter_context(_private()), **SMALL}
            try:
                if left:
                    _bare(actors, options)
                else:
                    _init(OWN, **options)
            except NotStarted:
                if not left:
                    raise
                continue
            yield
            return


def _bare(actors: int, options: Mapping[str, Any]) -> None:
    """See `bare_node`. Raises NotStarted, also where this Ray is made otherwise."""
    try:
        from cluster.launchers.bare_node import CONFIG, bare_nodes, begin_actors
    except (ImportError, AttributeError) as error:
        raise NotStarted(str(error)) from error
    with bare_nodes():
        _init(OWN, _system_config=CONFIG, **options)
    if actors:
        with suppress(Exception):  # it is only to save time
            begin_actors(actors)


@contextmanager
def _private() -> Iterator[str]:
    """For a Ray that is nobody else's: a folder in one that is closed to others, since it opens its own to all, and
    loopback only. What an engine left there that was killed goes."""
    parent = Path(gettempdir() if len(gettempdir()) <= LONGEST_PARENT else "/tmp")
    with suppress(OSError):  # some process of that engine may still write
        reap(parent, PREFIX)
    folder = SharedFolder(parent / f"{PREFIX}{secrets.token_hex(4)}", create=True)
    clustered, ray_constants.ENABLE_RAY_CLUSTER = ray_constants.ENABLE_RAY_CLUSTER, False
    try:
        yield str(folder.path / "r")
    finally:
        ray_constants.ENABLE_RAY_CLUSTER = clustered
        with suppress(OSError):
            folder.close()


def _not_of_signals(said: logging.LogRecord) -> bool:
    """Ray warns where it cannot set its own handler of SIGTERM: good."""
    return "SIGTERM handler" not in str(said.msg)


def _init(address: str, **options: Any) -> None:
    try:
        ray.init(address, configure_logging=False, log_to_driver=False, **options)
    except AuthenticationError as error:
        raise TokenRefused(address, error.message.strip().partition(". ")[0].rstrip(".")) from error
    except Exception as error:  # Ray raises just that when it takes too long
        problem = str(error).strip().rstrip(".")
        raise (NotStarted(problem) if address == OWN else NoCluster(address, problem)) from error
