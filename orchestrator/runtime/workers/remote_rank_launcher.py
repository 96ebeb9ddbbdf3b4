"""The process that runs a multi-node gang's ranks on each host other than the first."""

from __future__ import annotations

import os
import secrets
import signal
import socket
from contextlib import closing, suppress
from multiprocessing.connection import Connection
from pathlib import Path

import msgspec

from ripieno.cluster.peer_host_connections import accept_peers, get_local_address
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.shared_memory_cleanup import reap
from ripieno.orchestrator.engine.storage.run_folder import SHARED_PREFIX
from ripieno.orchestrator.runtime.workers.local_rank_supervision import GangEnded, LocalRanks
from ripieno.orchestrator.runtime.workers.nccl_network_interface import select_nccl_interface
from ripieno.orchestrator.runtime.workers.rank_messages import HostSettings, RankReply, select_reply
from ripieno.orchestrator.runtime.workers.worker_main_loop import WorkerSettings
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings

ENTRY = "ripieno.orchestrator.runtime.workers.remote_rank_launcher:serve"
"""Entry point for the remote hosts of a `Member`. It takes the same argument as the worker."""


def serve(argument: str) -> None:
    """Run ranks for the connecting worker, one gang at a time, until the launcher ends this process."""
    settings = WorkerSettings.from_json(argument)
    assert settings.training is not None, "a gang needs to know what to train"
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    if settings.training.device != "cpu":
        select_nccl_interface(settings.endpoint)
    engine_folder = Path(settings.endpoint.folder)
    reap(engine_folder.parent, SHARED_PREFIX)
    local_folder = Path(f"{engine_folder}-{settings.name}-{secrets.token_hex(8)}")
    with (
        socket.socket(fileno=os.dup(0)) as listener,
        closing(SharedFolder(local_folder, create=True, scratch=True)) as folder,
    ):
        for worker in accept_peers(listener, settings.endpoint.secret):
            with closing(worker), suppress(EOFError, OSError):
                _run_ranks(worker, settings.training, folder.path, settings.endpoint.secret)


def _run_ranks(worker: Connection, training: TaskSettings, folder: Path, secret: str) -> None:
    """Run one gang's ranks. Raises EOFError or OSError when the worker disconnects."""

    def is_released() -> bool:
        # the worker sends nothing while it waits, so input means a disconnect
        return worker.poll() and bool(worker.recv_bytes())

    part = msgspec.msgpack.decode(worker.recv_bytes(), type=HostSettings)
    with closing(LocalRanks(training, folder, interrupted=is_released, min_timeout_s=part.min_timeout_s)) as ranks:
        ranks.begin(part.rendezvous, part.host, get_local_address(worker), secret=secret)
        while True:
            request = worker.recv_bytes()
            try:
                answered = select_reply(ranks.execute(request))
            except GangEnded as ended:
                answered = RankReply(ended=str(ended))
            worker.send_bytes(msgspec.msgpack.encode(answered))
