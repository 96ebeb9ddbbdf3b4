"""The training loop with and without `balance`, and the entry point of a rank."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from ripieno.distributed import balance

ROOT = Path(__file__).parents[2]


def train_unbalanced(
    loader: DataLoader[Any], model: Any, accumulate: int, run_pass: Callable[[Any, float], None]
) -> Iterator[None]:
    """Yield when a step's gradients are ready."""
    for number, batch in enumerate(loader, 1):
        is_last = number % accumulate == 0
        with model.no_sync() if isinstance(model, DistributedDataParallel) and not is_last else nullcontext():
            run_pass(batch, 1 / accumulate)
        if is_last:
            yield


def train_balanced(
    loader: DataLoader[Any], model: Any, accumulate: int, run_pass: Callable[[Any, float], None], **options: Any
) -> Iterator[None]:
    """Yield when a step's gradients are ready."""
    for step in balance(loader, model, accumulate=accumulate, **options):
        for batch in step:
            run_pass(batch, step.weight)
        yield


def _connect_by_gloo() -> None:
    dist.init_process_group("gloo")


def launch_ranks(module: str, ranks: int, **options: object) -> list[dict[str, Any]]:
    """Run a module of this package, which calls `run_rank`, under torchrun. Return its rows."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "rows.json"
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        command = [
            *torchrun,
            f"--nproc-per-node={ranks}",
            "-m",
            f"{__package__}.{module}",
            json.dumps(options),
            str(file),
        ]
        environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo"}
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(f"{module} failed:\n{done.stderr}")
        rows: list[dict[str, Any]] = json.loads(file.read_text())
        return rows


def run_rank(measure: Callable[..., Sequence[dict[str, Any]]], connect: Callable[[], None] = _connect_by_gloo) -> None:
    """Call `measure` with the JSON options of the first argument. Rank 0 writes its rows to the second."""
    torch.set_num_threads(1)
    connect()
    rows = measure(**json.loads(sys.argv[1]))
    if dist.get_rank() == 0:
        Path(sys.argv[2]).write_text(json.dumps(rows))
    dist.barrier()
    dist.destroy_process_group()
