"""The ranks of a gang on one host, with detection of ranks that die or hang. Stack dumps identify the hung rank."""

from __future__ import annotations

import faulthandler
import hmac
import json
import os
import secrets
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from math import inf
from multiprocessing.connection import Connection, wait
from pathlib import Path
from threading import Thread
from typing import Any

import msgspec

from ripieno.cluster.forkserver import Child, ForkServer
from ripieno.cluster.peer_host_connections import find_interface
from ripieno.cluster.stack_dumps import DUMP_WAIT_S, PENDING, RankProcess, find_hung_rank, sample_stacks
from ripieno.orchestrator.runtime.workers.rank_messages import (
    ENTRY,
    LOOPBACK,
    STOP,
    RankReply,
    RankSettings,
    Rendezvous,
)
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings

DUMP_SIGNAL = signal.SIGUSR1
"""Signal that makes a process dump its stack, even from native code; see `faulthandler.register`."""

POLL_S = 0.05  # interval between checks for an interrupt

FAILURE_GRACE_S = 5.0
"""Time for the other ranks to answer after one has failed, before they are assumed to be blocked on it."""


TIMEOUT_FACTOR, MIN_TIMEOUT_S = 10, 30.0
"""Hang detection starts after `TIMEOUT_FACTOR` times the longest duration so far, and at least `MIN_TIMEOUT_S`: half
the pool's
timeout, so the hung rank is identified before the pool gives up."""


def enable_dumps(stacks: Path) -> None:
    """In a rank: answer `DUMP_SIGNAL` with the main thread's stack, followed by `PENDING` if that is true."""
    # Older versions of torch turn gloo's flight recorder off by default.
    os.environ.setdefault("TORCH_FR_BUFFER_SIZE", os.environ.get("TORCH_NCCL_TRACE_BUFFER_SIZE", "2000"))
    file = stacks.open("a", buffering=1)
    faulthandler.register(DUMP_SIGNAL, file=file, all_threads=False)

    def annotate() -> None:
        size_bytes = 0
        while True:
            time.sleep(DUMP_WAIT_S / 5)
            if os.fstat(file.fileno()).st_size > size_bytes:
                print(PENDING if _has_pending_collective() else "", file=file)
                size_bytes = os.fstat(file.fileno()).st_size

    Thread(target=annotate, name="dumps", daemon=True).start()


def _has_pending_collective() -> bool:
    """Ask torch's flight recorders, of NCCL and of gloo, whether this process has an unfinished collective."""
    from torch._C import _distributed_c10d as c10d

    for name, is_gloo in (("_dump_nccl_trace_json", False), ("_dump_fr_trace_json", True)):
        if (dump := getattr(c10d, name, None)) and _is_pending(json.loads(dump(includeCollectives=is_gloo))):
            return True
    return False


def _is_pending(trace: Mapping[str, Any]) -> bool:
    """Read one recorder's trace. Gloo's threads can finish out of order, so its counters alone may stay behind."""
    if (entries := trace.get("entries")) and all(entry.get("retired") for entry in entries):
        return False
    groups = (trace.get("pg_status") or {}).values()
    return any(int(group["last_enqueued_collective"]) > int(group["last_completed_collective"]) for group in groups)


class GangEnded(Exception):
    """A rank died or hung, and the gang's work is lost. The worker exits and is restarted."""


class LocalRanks:
    """Ranks forked on this host, which exit with this process.

    Args:
        folder: See `RankSettings`.
        interrupted: Returns whether rank 0 should stop and return its completed steps.
        min_timeout_s: Minimum time before hang detection starts.
    """

    def __init__(
        self,
        training: TaskSettings,
        folder: Path,
        slow_factor: float = 1.0,
        interrupted: Callable[[], bool] = lambda: False,
        min_timeout_s: float = MIN_TIMEOUT_S,
    ) -> None:
        self._training, self._folder, self._min_timeout_s = training, folder, min_timeout_s
        self._slow_factor, self._interrupted = slow_factor, interrupted
        self._answered, self._longest_s = 0, 0.0  # excludes the first answer, which includes start-up
        self._names: list[str] = []  # local ranks, then remote hosts
        self._connections: list[Connection] = []  # in the same order
        self._children: list[Child] = []
        self._stacks: list[Path] = []

    def begin(
        self,
        rendezvous: Rendezvous,
        host: int = 0,
        address: str = LOOPBACK,
        others: Mapping[str, Connection] = {},
        secret: str = "",
    ) -> None:
        """Fork the ranks from this process's fork server.

        Args:
            host: This host's index in `rendezvous`.
            address: The address at which other hosts reach this one.
            others: Connections to the other hosts by address. Each answers like a single rank.
            secret: The run's, which ranks on several hosts need to sign their messages.
        """
        key = hmac.digest(secret.encode(), rendezvous.url.encode(), "sha256") if secret else secrets.token_bytes(32)
        fork_server = ForkServer.get_inherited() or ForkServer.new()
        interface, location = ("lo", "") if len(rendezvous.ranks) == 1 else (find_interface(address), f" on {address}")
        for rank in rendezvous.get_ranks(host):
            parent_end, child_end = socket.socketpair()
            stacks = self._folder / f".stacks-{secrets.token_hex(8)}"
            settings = RankSettings(
                training=self._training,
                rendezvous=rendezvous,
                host=host,
                rank=rank,
                interface=interface,
                folder=str(self._folder),
                stacks=str(stacks),
                key=key,
                slow_factor=self._slow_factor,
            )
            with child_end:
                child = fork_server.fork(
                    ENTRY,
                    msgspec.json.encode(settings).decode(),
                    name=f"rank-{rank}",
                    path=sys.path,  # may include this process's private copy of the user's folders
                    streams=(child_end.fileno(), 1, 2),
                )
            self._children.append(child)
            self._stacks.append(stacks)
            self._connections.append(Connection(parent_end.detach()))
            self._names.append(f"process {rank}{location}")
        self._connections += others.values()
        self._names += [f"host at {other}" for other in others]

    def execute(self, request: bytes) -> list[RankReply]:
        """Send a work item to all ranks and return their answers, omitting ranks blocked on a failed one.

        Raises GangEnded.
        """
        for connection in self._connections:
            with suppress(BrokenPipeError, ConnectionResetError):  # detected when reading the answer
                connection.send_bytes(request)
        sent_s = time.monotonic()
        answers = self._collect_answers()
        self._longest_s = max(self._longest_s, time.monotonic() - sent_s) if self._answered else 0.0
        self._answered += 1
        return answers

    def close(self) -> None:
        """Kill all ranks."""
        for child in self._children:
            child.close()
        for connection in self._connections:
            connection.close()
        for by_rank in (self._children, self._connections, self._stacks, self._names):
            by_rank.clear()

    def _collect_answers(self) -> list[RankReply]:
        found: dict[int, RankReply] = {}
        awaited = dict(enumerate(self._connections))
        notified = False
        while awaited:
            failed = any(answered.failure is not None for answered in found.values())
            patience_s = max(TIMEOUT_FACTOR * self._longest_s, self._min_timeout_s) if self._longest_s else inf
            ends_s = time.monotonic() + (FAILURE_GRACE_S if failed else patience_s)
            while not (ready := wait(awaited.values(), POLL_S)) and time.monotonic() < ends_s:
                if not notified and self._interrupted():
                    notified = True
                    self._connections[0].send_bytes(STOP)
            if not ready and failed:
                break
            if not ready:
                self._require_all_waiting()
            for number in [number for number, connection in awaited.items() if connection in ready]:
                found[number] = self._receive_answer(number, awaited.pop(number))
        return [found[number] for number in sorted(found)]

    def _receive_answer(self, number: int, connection: Connection) -> RankReply:
        """Receive one answer. Raises GangEnded."""
        try:
            answered = msgspec.msgpack.decode(connection.recv_bytes(), type=RankReply)
        except EOFError, OSError:
            raise GangEnded(f"the gang's {self._names[number]} exited") from None
        if answered.ended:
            raise GangEnded(answered.ended)
        return answered

    def _require_all_waiting(self) -> None:
        """Raise GangEnded if a rank is stuck outside a collective. Otherwise the pool's timeout applies."""
        processes = [RankProcess(child.pid, file) for child, file in zip(self._children, self._stacks, strict=True)]
        if found := find_hung_rank(sample_stacks(processes, DUMP_SIGNAL)):
            number, location = found
            raise GangEnded(
                f"this worker's {self._names[number]} hung while the other ranks waited for it: {location}"
                ". Check why that rank hangs"
            )
