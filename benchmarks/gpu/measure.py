"""Training on real GPUs against torch DDP over NCCL, and the cost of transfers through host memory.

It uses one GPU and then all: those of the Ray cluster at RAY_ADDRESS, whose nodes need this checkout at the same path,
or else those of this machine. In the straggler rows, one worker computes three times as long. Run it with
`benchmarks/gpu.sh`. Without a GPU it uses two CPU workers, which is only a smoke test.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from statistics import median
from typing import Any

import torch
from torch import Tensor

from benchmarks.gpu.ddp_baseline import Job, read_clock_s, time_ddp_step
from benchmarks.harness import Report, Target
from ripieno import Split, run
from ripieno.cluster.launchers import check_fits
from ripieno.trainers import Context, load_task
from ripieno.trainers.devices import find_accelerator

TASK, BATCH_SIZE = "examples.gpt.task:Bytes", 64
STEPS, SLOWDOWN = 300, 3.0
SIZES = {"10M": 10_000_000, "100M": 100_000_000}
PIECE = 4_000_000  # elements per chunk of an overlapped copy


def measure(*, quick: bool) -> Report:
    """Run the benchmark. `quick` uses a tiny model for a few steps, one precision and only the smaller vector."""
    address = os.environ.get("RAY_ADDRESS")
    gpus, steps = int(check_fits(address, [])["GPU"]), 10 if quick else STEPS
    model = {"width": 20, "layers": 1} if quick else {"width": 768, "layers": 12, "heads": 12} if gpus else {}
    report = Report("gpu", {"quick": quick, "steps": steps, "gpus": gpus, "model": model, "slowdown": SLOWDOWN})
    one = Job(TASK, model, BATCH_SIZE, "float32", steps, workers=1, on_gpu=gpus > 0)
    if not quick:
        _compare(report, address, one, "one worker")
        one = one._replace(precision="bfloat16")
    alone_s = _compare(report, address, one, "one worker")
    if (every := one._replace(workers=gpus or 2)).workers > 1:
        _compare(report, address, every, "equal workers", target=1 / 1.15)
        _compare(report, address, every._replace(delay_s=(SLOWDOWN - 1) * alone_s), "one straggler", target=1.3)
    device = find_accelerator() or torch.device("cpu")
    for name, size in list(SIZES.items())[: 1 if quick else None]:
        report.rows.append({"numbers": name, **_time_host_round_trip(size, device)})
    return report


def _compare(report: Report, address: str | None, job: Job, case: str, target: float | None = None) -> float:
    """Add a row, and on GPUs the target for Ripieno's share of DDP's throughput. Return DDP's seconds per step."""
    step_s, speed = time_ddp_step(address, job), _run_ripieno(job)
    ddp, ours = job.workers * job.batch_size / step_s, speed["samples_per_s"]
    row = {"case": case, "workers": job.workers, "precision": job.precision, "DDP, samples/s": ddp}
    report.rows.append({**row, "Ripieno, samples/s": ours, "MFU": speed.get("mfu", 0.0)})
    if target is not None and job.on_gpu:
        report.targets.append(Target(f"samples per second / DDP's, {case}", ours / ddp, target, "higher"))
    return step_s


def _run_ripieno(job: Job) -> dict[str, float]:
    """Return Ripieno's `Outcome.speed`."""
    samples = Context(load_task(job.task), 0).samples(Split.TRAIN)
    train = {
        "workers": job.workers,
        "model": job.model,
        "batch_size": job.batch_size,
        "precision": job.precision,
        "optimizer": {"name": "adamw", "lr": job.learning_rate},
        "epochs": job.steps * job.workers * job.batch_size / samples,
        **({} if job.delay_s else {"quorum": "full"}),
    }
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        outcome = run(
            {
                "task": job.task,
                "train": train,
                "resources": {"per_worker": {"gpu": int(job.on_gpu)}},
                "inject": {"slow": {"worker": 0, "factor": SLOWDOWN}} if job.delay_s else {},
                "deterministic": "off",
                "state": folder,
                "tracking": {"enabled": False},
            }
        )
    return dict(outcome.speed)


def _time_host_round_trip(size: int, device: torch.device) -> dict[str, float]:
    """Time a copy of `size` floats from the device to shared memory and back, in ms.

    The copy is made once whole, and once in chunks that are pipelined through pinned memory.
    """
    on_device, back = torch.ones(size, device=device), torch.empty(size, device=device)
    shared = torch.empty(size).share_memory_()
    pinned = [torch.empty(min(PIECE, size), pin_memory=device.type == "cuda") for _ in range(2)]

    def single_copy() -> None:
        shared.copy_(on_device)
        back.copy_(shared)

    def overlapped() -> None:
        in_flight: list[tuple[Tensor, Tensor, Any]] = []
        for number, (source, target) in enumerate(zip(on_device.split(PIECE), shared.split(PIECE), strict=True)):
            chunk = pinned[number % 2][: len(source)].copy_(source, non_blocking=True)
            in_flight.append((chunk, target, torch.cuda.current_stream().record_event() if source.is_cuda else None))
            if number:
                _copy_on(*in_flight.pop(0))
        _copy_on(*in_flight.pop())
        back.copy_(shared, non_blocking=True)

    return {"single copy, ms": _time_ms(single_copy, device), "overlapped, ms": _time_ms(overlapped, device)}


def _copy_on(chunk: Tensor, target: Tensor, arrived: Any) -> None:
    if arrived is not None:
        arrived.synchronize()
    target.copy_(chunk)


def _time_ms(copy: Callable[[], None], device: torch.device) -> float:
    """Return the median of ten timings."""
    timings = []
    for _ in range(10):
        started_s = read_clock_s(device)
        copy()
        timings.append(read_clock_s(device) - started_s)
    return 1000 * median(timings)
