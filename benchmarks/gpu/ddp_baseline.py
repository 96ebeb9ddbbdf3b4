"""The baseline: torch DDP, with one Ray actor per rank."""

from __future__ import annotations

import socket
import time
from typing import Any, NamedTuple

import ray
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ripieno import Split
from ripieno.cluster.launchers import connect_to_ray
from ripieno.orchestrator.workers.worker_process_setup import GPU, resolve_device
from ripieno.trainers import Context, load_task
from ripieno.trainers.mixed_precision import autocast
from ripieno.trainers.model_execution_options import Precision

TIMEOUT_S = 900


class Job(NamedTuple):
    """The training problem of both systems. `delay_s` is the extra time that the first worker takes for each step."""

    task: str
    model: dict[str, int]
    batch_size: int
    precision: Precision
    steps: int
    workers: int
    on_gpu: bool
    delay_s: float = 0.0
    learning_rate: float = 3e-4


class Rank:
    """The Ray actor."""

    def find_url(self) -> str:
        """Return a free address on this node for the rendezvous."""
        with socket.create_server((ray.util.get_node_ip_address(), 0)) as free:
            return "tcp://{}:{}".format(*free.getsockname())

    def train(self, job: Job, rank: int, url: str) -> float:
        """Return the seconds per step, after a warm-up."""
        device = resolve_device(GPU if job.on_gpu else "cpu")
        backend = dist.get_default_backend_for_device(device)
        dist.init_process_group(backend, init_method=url, rank=rank, world_size=job.workers)
        context, warm_up = Context(load_task(job.task), 0, device), max(2, job.steps // 10)
        model = DistributedDataParallel(context.task.model(**job.model).to(device))
        optimizer = torch.optim.AdamW(model.parameters(), lr=job.learning_rate)
        for step in range(warm_up + job.steps):
            if step == warm_up:
                started_s = read_clock_s(device)
            batch = context.batch(Split.TRAIN, torch.randint(context.samples(Split.TRAIN), (job.batch_size,)))
            if job.delay_s and rank == 0:
                read_clock_s(device)  # or the delay would overlap with the previous step's kernels
                time.sleep(job.delay_s)
            with autocast(job.precision, device):
                loss: Any = context.task.loss(model, batch)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        step_s = (read_clock_s(device) - started_s) / job.steps
        dist.destroy_process_group()
        return step_s


def time_ddp_step(address: str | None, job: Job) -> float:
    """Return DDP's seconds per step on the Ray cluster at `address`, or on this machine."""
    with connect_to_ray(address, cpus=job.workers):
        actor = ray.remote(Rank).options(num_cpus=1, num_gpus=int(job.on_gpu))
        ranks = [actor.remote() for _ in range(job.workers)]
        url = ranks[0].find_url.remote()
        steps_s: list[float] = ray.get(
            [one.train.remote(job, rank, url) for rank, one in enumerate(ranks)], timeout=TIMEOUT_S
        )
    return max(steps_s)


def read_clock_s(device: torch.device) -> float:
    """Synchronize the device and return the time."""
    if device.type != "cpu":
        torch.accelerator.synchronize()
    return time.perf_counter()
