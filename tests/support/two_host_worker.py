"""A standalone worker whose ranks are on two hosts."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from ripieno.cluster.forkserver import FORK_SERVER_ENV, ForkServer
from ripieno.cluster.host_connections import PEER_HOSTS_ENV
from ripieno.cluster.launchers import Member
from ripieno.cluster.launchers.process_forking import fork_peer_host
from ripieno.cluster.sessions import SessionCredentials
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.core.records import Ref, Work
from ripieno.orchestrator.values.shared_memory_store import SharedValues
from ripieno.orchestrator.workers import remote_ranks
from ripieno.orchestrator.workers.multi_rank_worker import Gang
from ripieno.orchestrator.workers.task_settings import TaskSettings
from ripieno.orchestrator.workers.worker import WorkerSettings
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
def another_host(fork_server: ForkServer, task: str) -> Iterator[str]:
    """This machine once more, for gangs of no run; yields what FURTHER is to be."""
    training = TaskSettings(task, seed=1)
    settings = WorkerSettings(SessionCredentials("", "", "", MEMORY), "worker-0", training=training).to_json()
    child, address = fork_peer_host(
        fork_server, Member("worker-0", "", settings, peer_entry=remote_ranks.ENTRY), "127.0.0.1"
    )
    with child:
        yield address


def start_peer_host(argument: str) -> None:
    """A command that holds ranks on a host. argument: its address, and the file to write to where it listens."""
    address, place = json.loads(argument)
    _have_ranks_here()
    with socket.create_server((address, 0)) as listener:
        os.dup2(listener.fileno(), 0)
        Path(place).write_text(f"{address}:{listener.getsockname()[1]}")
    remote_ranks.serve(
        WorkerSettings(SessionCredentials("r", SECRET, "", MEMORY), "worker-0", training=TRAINING).to_json()
    )


def work(argument: str) -> None:
    """A command that takes steps and prints a hash of what came of it.

    argument: such a file, of a host that has one of its two ranks; "": both are here.
    """
    os.environ[PEER_HOSTS_ENV] = Path(argument).read_text() if argument else ""
    _have_ranks_here()
    print(steps())


def steps() -> str:
    """A hash of where they led, and of what the optimizer remembers."""
    with closing(SharedFolder(Path(f"{MEMORY}-{os.getpid()}"), create=True)) as folder:
        values, gang = SharedValues(folder), Gang(TRAINING, folder.path, secret=SECRET)
        values.put(Ref("w"), run_kind("init", {}, {"model": {}}, Context(Tiny(), seed=1))[0]["weights"])
        with closing(gang):
            outputs, _ = gang.execute(Work(1, 0, "local_steps", {"weights": Ref("w")}, STEPS))
        return " ".join(fingerprint(values.get(ref)) for ref in outputs.values())


def _have_ranks_here() -> None:
    """And not where this process was forked: on another host."""
    del os.environ[FORK_SERVER_ENV]
