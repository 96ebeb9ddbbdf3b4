"""Local workers that connect like remote ones, by gRPC over TLS, each through its own slow link."""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from threading import Thread

from ripieno.cluster.launchers import Member
from ripieno.cluster.launchers.launcher_interface import Watcher
from ripieno.orchestrator.engine.core.messages import WORKER
from ripieno.orchestrator.runtime.workers.worker_main_loop import WorkerSettings
from ripieno.testing.local_launcher import LocalProcesses

HOST = "127.0.0.1"
PIECE_BYTES = 1 << 16


class SlowLinkLauncher(LocalProcesses):
    """Workers limited to `bytes_per_s` in each direction. The aggregator is on the engine's host."""

    def __init__(self, bytes_per_s: float) -> None:
        super().__init__(None)
        self._bytes_per_s = bytes_per_s

    def set_members(self, members: Sequence[Member], watcher: Watcher) -> None:
        super().set_members([self._make_remote(member) for member in members], watcher)

    def _make_remote(self, member: Member) -> Member:
        settings = WorkerSettings.from_json(member.argument)
        if settings.role != WORKER:
            return member
        listener = socket.create_server((HOST, 0))
        Thread(
            target=self._link, args=(listener, int(settings.endpoint.address.rpartition(":")[2])), daemon=True
        ).start()
        endpoint = replace(settings.endpoint, address=f"{HOST}:{listener.getsockname()[1]}")
        return replace(member, argument=replace(settings, endpoint=endpoint, share=False).to_json())

    def _link(self, listener: socket.socket, port: int) -> None:
        with listener, listener.accept()[0] as worker, socket.create_connection((HOST, port)) as engine:
            Thread(target=self._forward, args=(worker, engine), daemon=True).start()
            self._forward(engine, worker)

    def _forward(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
            while chunk := source.recv(PIECE_BYTES):
                time.sleep(len(chunk) / self._bytes_per_s)
                sink.sendall(chunk)
