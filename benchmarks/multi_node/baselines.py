"""One process of a peer: `python -m benchmarks.multi_node.baselines SETTINGS RANK`, with SETTINGS as JSON.

It trains until it is killed. Rank 0 writes `time gradients workers` for each committed step.
"""

import json
import socket
import sys
import time
from collections.abc import Iterator
from datetime import timedelta
from itertools import count
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import GradBucket, TCPStore

from benchmarks.multi_node.model_and_data import BATCH_SIZE, LAYERS, LEARNING_RATE, SleepingMlp, make_data

PORT, SAMPLES = 29500, 10_000
TORCHFT_TIMEOUT_S, TORCHFT_HEARTBEAT_TIMEOUT_S = 3.0, 1.0
"""torchft's defaults are 60 s and 5 s. The first must exceed the wait for a straggler in the all-reduce."""


def train_ddp(model: nn.Module, settings: dict[str, Any], rank: int, **options: Any) -> Iterator[int]:
    """Yield the number of gradients of each step of DistributedDataParallel, with its defaults or `options`."""
    ranks = settings["ranks"]
    dist.init_process_group("gloo", init_method=f"tcp://{settings['first']}:{PORT}", rank=rank, world_size=ranks)
    replica = nn.parallel.DistributedDataParallel(model, **options)
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE)
    for inputs, labels in _draw_batches(rank, ranks):
        optimizer.zero_grad()
        nn.functional.cross_entropy(replica(inputs), labels).backward()
        optimizer.step()
        yield ranks


def train_overlapped(model: nn.Module, settings: dict[str, Any], rank: int) -> Iterator[int]:
    """Train by DDP with one bucket for each layer, so that its all-reduce overlaps with most of the backward pass."""
    layer_mib = 4 * settings["parameters"] / LAYERS / 2**20
    return train_ddp(model, settings, rank, bucket_cap_mb=0.9 * layer_mib, gradient_as_bucket_view=True)


def train_alone(model: nn.Module, settings: dict[str, Any], rank: int) -> Iterator[int]:
    """Train without an exchange. A barrier keeps the ranks in step, so they compete for cores as in DDP."""
    ranks = settings["ranks"]
    dist.init_process_group("gloo", init_method=f"tcp://{settings['first']}:{PORT}", rank=rank, world_size=ranks)
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE)
    for inputs, labels in _draw_batches(rank, ranks):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        dist.barrier()
        optimizer.step()
        yield ranks


def train_torchft(model: nn.Module, settings: dict[str, Any], rank: int) -> Iterator[int]:
    """Train with torchft's fault-tolerant DDP. Each process is a replica group; rank 0 runs the lighthouse."""
    import torchft
    from torchft.coordination import LighthouseServer

    ranks, hostname = settings["ranks"], socket.gethostname()
    if rank == 0:
        heartbeat_ms = round(TORCHFT_HEARTBEAT_TIMEOUT_S * 1000)
        _lighthouse = LighthouseServer(f"0.0.0.0:{PORT}", ranks - 1, 60_000, heartbeat_timeout_ms=heartbeat_ms)
    store = TCPStore(hostname, 0, is_master=True, wait_for_workers=False)
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE)

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    manager = torchft.Manager(
        torchft.ProcessGroupGloo(timedelta(seconds=TORCHFT_TIMEOUT_S)),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=ranks - 1,
        rank=0,
        world_size=1,
        store_addr=hostname,
        store_port=store.port,
        lighthouse_addr=f"http://{settings['first']}:{PORT}",
        replica_id=f"replica-{rank}",
    )

    class Replica(torchft.DistributedDataParallel):  # type: ignore[misc]
        @staticmethod
        def _comm_hook(state: Any, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
            """Wait for the bucket as the hook of torchft 0.2.0 does, without its assertion that fails after a fault."""
            state.allreduce(bucket.buffer()).wait()
            done: torch.futures.Future[torch.Tensor] = torch.futures.Future()
            done.set_result(bucket.buffer())
            return done

    replica, ft_optimizer = Replica(manager, model), torchft.Optimizer(manager, optimizer)
    for inputs, labels in _draw_batches(rank, ranks):
        ft_optimizer.zero_grad()
        nn.functional.cross_entropy(replica(inputs), labels).backward()
        before = manager.current_step()
        ft_optimizer.step()
        if manager.current_step() > before:
            yield manager.num_participants()


def _draw_batches(rank: int, ranks: int) -> Iterator[tuple[torch.Tensor, ...]]:
    data = make_data(SAMPLES)
    for block in count(rank, ranks):
        first = block * BATCH_SIZE % SAMPLES
        yield data[first : first + BATCH_SIZE]


def main(settings: dict[str, Any], rank: int) -> None:
    Path("/proc/self/comm").write_text(f"worker-{rank}")
    torch.set_num_threads(1)
    torch.manual_seed(0)
    loops = {
        "DDP": train_ddp,
        "DDP, overlapped": train_overlapped,
        "torchft": train_torchft,
        "no exchange": train_alone,
    }
    train = loops[settings["system"]]
    with Path(settings["steps"]).open("a") as steps:
        for gradients in train(SleepingMlp(settings["parameters"], settings["compute_s"]), settings, rank):
            if rank == 0:
                print(time.monotonic(), gradients, gradients, file=steps, flush=True)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]), int(sys.argv[2]))
