"""Entry points of children of a fork server. This module imports nothing that a run's fork server must avoid."""

from __future__ import annotations

import os
import resource
import signal
import socket
import sys
import time
from collections import Counter
from contextlib import suppress
from itertools import islice
from pathlib import Path

import psutil

from ripieno.cluster.peer_host_connections import accept_peers, connect_to_peer, get_peer_hosts
from ripieno.orchestrator.runtime.workers.ray_prestart import WORKER_MODULES


def describe(argument: str) -> None:
    """Raise if a module was not preloaded, or if anything that is unsafe to fork is present."""
    missing = [module for module in WORKER_MODULES if module not in sys.modules]
    forbidden = [module for module in ("ray", "grpc", "mlflow") if module in sys.modules]
    assert not missing, missing
    assert not forbidden, forbidden
    assert (psutil.Process().num_threads(), os.environ["OMP_NUM_THREADS"]) == (1, argument)


def stay_connected(address: str) -> None:
    """Stay connected to Ray until stdin is closed."""
    from ripieno.cluster.launchers import connect_to_ray

    with connect_to_ray(address):
        sys.stdin.read()


def record_and_stay(file: str) -> None:
    """Record the start in a file and keep running."""
    with Path(file).open("a") as log:
        log.write("begun ")
    signal.pause()


def record_and_die_twice(file: str) -> None:
    """Record the start in a file, and exit the first two times."""
    with Path(file).open("a") as log:
        log.write("begun ")
    if Path(file).read_text() in ("begun ", "begun " * 2):
        os._exit(1)
    signal.pause()


def accept_first_host(secret: str) -> None:
    """Accept a connection from the member's first host."""
    with socket.socket(fileno=os.dup(0)) as listener:
        lines = list(islice(accept_peers(listener, secret), 1))
    signal.pause()
    del lines


def record_peer_hosts(file: str) -> None:
    """Record the start and the number of peer hosts, and exit with the first of them."""
    lines = [connect_to_peer(address, file) for address in get_peer_hosts()]
    with Path(file).open("a") as log:
        log.write(f"begun with {len(lines)} ")
    with suppress(EOFError, OSError):
        lines[0].recv_bytes()
    os._exit(1)


def record_gpus(file: str) -> None:
    """Record the GPUs that torch would see."""
    Path(file).write_text(os.environ["CUDA_VISIBLE_DEVICES"])


def start_private_ray(file: str) -> None:
    """Start a private Ray instance with one actor, and record the IDs of its processes."""
    import ray

    from ripieno.cluster.launchers import connect_to_ray

    with connect_to_ray(None, cpus=1):
        actor = ray.remote(Counter).options(num_cpus=1).remote("a")
        ray.get(actor.total.remote())
        pids = [str(process.pid) for process in psutil.Process().children(recursive=True)]
        Path(file).with_suffix(".tmp").write_text(" ".join(pids))
        Path(file).with_suffix(".tmp").rename(file)
        signal.pause()


def read_dataset_and_stay(file: str) -> None:
    """Read all rows of an Arrow file, print "ready" and keep the file mapped."""
    import torch

    from ripieno.trainers.data import ArrowData

    dataset = ArrowData(Path(file))
    dataset.batch_of(torch.arange(len(dataset)))
    print("ready", flush=True)
    while True:  # the kernel may reclaim the pages at any time
        time.sleep(0.1)
        dataset.batch_of(torch.arange(len(dataset)))


def run_with_file_size_limit(words: str) -> None:
    """Run a `ripieno` command whose files cannot exceed 4 KiB. Its stderr goes to the file `errors`."""
    from ripieno.orchestrator.cli.forkserver_entry_point import command

    sys.dont_write_bytecode = True  # the limit would truncate bytecode files
    os.dup2(os.open("errors", os.O_WRONLY | os.O_CREAT), 2)
    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4096, resource.RLIM_INFINITY))
    command(words)
