"""The exclusive right to write one run in storage, for engines that share no disk.

pyarrow has no conditional writes, so an engine claims the next fencing number in a file of its own, and then lists the
folder: of two rivals, at least one sees the other and withdraws. The holder rewrites its file as a heartbeat. Only
durations are compared, so clocks need not agree.
"""

from __future__ import annotations

import os
import re
import secrets
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from random import SystemRandom
from threading import Event, Lock, Thread

import msgspec

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.errors import RunHeldInStorage

HEARTBEAT_S = 3.0
VALID_S = 10.0
"""Time after a heartbeat during which the holder may begin a write."""
TAKEOVER_S = 30.0
"""Time without a heartbeat after which another engine takes the lease."""
ATTEMPTS = 10

_CLAIM = re.compile(r"\d{9}-[0-9a-f]{16}")


class Claim(msgspec.Struct, frozen=True):
    """The contents of an engine's file."""

    host: str = "an unknown host"
    pid: int = 0
    heartbeats: int = 0
    released: bool = False


class StorageLease:
    """A lease that is held from construction until `release`.

    Args:
        storage: The folder of the run's claims.
        ended: The `name` of a lease whose holder is known to have exited, so that there is no need to wait for it.

    Raises:
        RunHeldInStorage: Another engine is sending heartbeats.
        OSError: The storage failed.
    """

    def __init__(self, storage: Storage, run: str, ended: str = "") -> None:
        self._storage, self._run, self._claim = storage, run, Claim(socket.gethostname(), os.getpid())
        self._renewing, self._released = Lock(), Event()
        self.lost: RunHeldInStorage | None = None
        self.on_lost: Callable[[], None] = lambda: None
        self.name, self._valid_until_s = "", 0.0
        if not any(self._try_to_acquire(ended) for _ in range(ATTEMPTS)):
            raise self._name_holder(max(_list_claims(self._storage), default=self.name))
        self._heartbeats = Thread(target=self._send_heartbeats, name="storage lease", daemon=True)
        self._heartbeats.start()

    def check(self) -> None:
        """Call before each write. Raises RunHeldInStorage if the lease is lost, and OSError if that is unknown."""
        if time.monotonic() >= self._valid_until_s:
            self._renew()
        if self.lost is not None:
            raise self.lost
        if self._released.is_set():
            raise OSError("the run's lease was released")

    def release(self) -> None:
        """Let the next engine begin at once. If the storage is unreachable, the lease expires instead."""
        self._released.set()
        self._heartbeats.join(VALID_S)

    def _try_to_acquire(self, ended: str) -> bool:
        previous = max(_list_claims(self._storage), default="")
        seen = self._wait_for_silence(previous) if previous and previous != ended else None
        self.name = f"{get_fence(previous) + 1:09}-{secrets.token_hex(8)}"
        self._storage.write(self.name, [msgspec.json.encode(self._claim)])
        others = _list_claims(self._storage) - {self.name}
        if max(others, default="") != previous or (seen is not None and self._read(previous) != seen):
            self._storage.remove(self.name)
            time.sleep(SystemRandom().uniform(0, HEARTBEAT_S / 3))
            return False
        for name in others:
            self._storage.remove(name)
        return True

    def _wait_for_silence(self, name: str) -> Claim:
        """Return a claim once it is released or has expired."""
        first = claim = self._read(name)
        until_s = time.monotonic() + TAKEOVER_S
        if not claim.released:
            Warn.WAITING.emit("lease_awaited", run=self._run, pid=claim.pid, host=claim.host, wait_s=round(TAKEOVER_S))
        while not claim.released and time.monotonic() < until_s:
            if claim != first:
                raise RunHeldInStorage(self._run, claim.pid, claim.host)
            time.sleep(HEARTBEAT_S / 3)
            claim = self._read(name)
        return claim if claim.released else first

    def _send_heartbeats(self) -> None:
        released = False
        while not released:
            released = self._released.wait(HEARTBEAT_S)
            # The next upload reports an outage. pyarrow raises ValueError once the process is exiting.
            with suppress(OSError, ValueError):
                self._renew()

    def _renew(self) -> None:
        with self._renewing:
            if self.lost is not None:
                return
            began_s, old = time.monotonic(), self._claim
            self._claim = Claim(old.host, old.pid, old.heartbeats + 1, self._released.is_set())
            self._storage.write(self.name, [msgspec.json.encode(self._claim)])
            if get_fence(newest := max(_list_claims(self._storage), default="")) > get_fence(self.name):
                self.lost = self._name_holder(newest)
                self.on_lost()
            self._valid_until_s = began_s + VALID_S

    def _read(self, name: str) -> Claim:
        try:
            return msgspec.json.decode(self._storage.read(name).cast("B"), type=Claim)
        except FileNotFoundError:
            return Claim(released=True)
        except msgspec.DecodeError:
            return Claim()

    def _name_holder(self, name: str) -> RunHeldInStorage:
        claim = self._read(name)
        return RunHeldInStorage(self._run, claim.pid, claim.host)


def read_fence(storage: Storage) -> int:
    """Return the newest fencing number in a folder of claims. Raises OSError."""
    return get_fence(max(_list_claims(storage), default=""))


def _list_claims(storage: Storage) -> set[str]:
    return set(filter(_CLAIM.fullmatch, storage.names()))


def get_fence(name: str) -> int:
    """Return the fencing number in a lease's name, or 0 for ""."""
    return int(name.partition("-")[0] or 0)
