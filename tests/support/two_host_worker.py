"""A standalone worker whose ranks are on two hosts."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from ripieno.cluster.forkserver import FORK_SERVER_ENV, ForkServer
from ripieno.cluster.launchers import Member
from ripieno.cluster.launchers.process_forking import fork_peer_host
from ripieno.cluster.peer_host_connections import PEER_HOSTS_ENV
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.worker_connections import SessionCredentials
from ripieno.orchestrator.engine.core.messages import Ref, Work
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.runtime.workers import remote_rank_launcher
from ripieno.orchestrator.runtime.workers.multi_rank_worker import Gang
from ripieno.orchestrator.runtime.workers.worker_main_loop import WorkerSettings
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings
from ripieno.trainers import Context, run_kind
from ripieno.trainers.tensors.safetensors_encoding import fingerprint
from tests.support.gpt_task import Tiny

SECRET = "known to both"
MEMORY = "/dev/shm/ripieno-two-hosts"
TRAINING = TaskSettings("tests.support.gpt_task:Tiny", seed=1, ranks=2)
OPTIMIZER = {"name": "adamw", "lr": 0.01}
STEPS = {
    "blocks": [[0, 0, 3]],
    "batch_size": 5,
    "stop_after": 3,
    "optimizer": OPTIMIZER,
    "model": {},
    "trainer": {"engine": "fsdp", "optimizer": OPTIMIZER},
}


@contextmanager
def simulate_peer_host(fork_server: ForkServer, task: str) -> Iterator[str]:
    """Treat this machine as a second host for a standalone gang, and yield the value for the peer hosts variable."""
    training = TaskSettings(task, seed=1)
    settings = WorkerSettings(SessionCredentials("", "", "", MEMORY), "worker-0", training=training).to_json()
    child, address = fork_peer_host(
        fork_server, Member("worker-0", "", settings, peer_entry=remote_rank_launcher.ENTRY), "127.0.0.1"
    )
    with child:
        yield address


def start_peer_host(argument: str) -> None:
    """Entry point that hosts ranks. `argument` has the host's address and the file to which it writes its endpoint."""
    address, place = json.loads(argument)
    _start_ranks_locally()
    with socket.create_server((address, 0)) as listener:
        os.dup2(listener.fileno(), 0)
        Path(place).write_text(f"{address}:{listener.getsockname()[1]}")
    remote_rank_launcher.serve(
        WorkerSettings(SessionCredentials("r", SECRET, "", MEMORY), "worker-0", training=TRAINING).to_json()
    )


def work(argument: str) -> None:
    """Entry point that trains and prints a hash of the result.

    `argument` is the endpoint file of the host that has rank 1, or "" to run both ranks here.
    """
    os.environ[PEER_HOSTS_ENV] = Path(argument).read_text() if argument else ""
    _start_ranks_locally()
    print(steps())


def steps() -> str:
    """Take steps and return a hash of the weights and the optimizer state."""
    with closing(SharedFolder(Path(f"{MEMORY}-{os.getpid()}"), create=True)) as folder:
        values, gang = SharedValues(folder), Gang(TRAINING, folder.path, secret=SECRET)
        values.put(Ref("w"), run_kind("init", {}, {"model": {}}, Context(Tiny(), seed=1))[0]["weights"])
        with closing(gang):
            outputs, _ = gang.execute(Work(1, 0, "local_steps", {"weights": Ref("w")}, STEPS))
        return " ".join(fingerprint(values.get(ref)) for ref in outputs.values())


def _start_ranks_locally() -> None:
    """Start ranks on this host, not on the host of the fork server."""
    del os.environ[FORK_SERVER_ENV]
