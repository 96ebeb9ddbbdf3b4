"""A deep MLP that records its rank's peak tensor memory, and as a program, its plain training.

    torchrun --nproc-per-node 2 -m benchmarks.gangs.memory_task CASE

glibc is told to map every block of 16 KiB or more by itself, and it counts their peak exactly, over all threads.
"""

from __future__ import annotations

import ctypes
import json
import os
import re
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from ripieno import Split, Task

PEAKS = "GANG_MEMORY_PEAKS"
"""Environment variable: the folder in which each rank writes its peak."""

WIDTH, DEPTH, STEPS = 512, 48, 3
PARAMETERS = DEPTH * WIDTH * (WIDTH + 1)
M_MMAP_THRESHOLD, M_MMAP_MAX = -3, -4
LIBC = ctypes.CDLL(None)


def read_peak_bytes() -> int:
    with tempfile.TemporaryFile() as output:
        stderr = os.dup(2)
        os.dup2(output.fileno(), 2)
        LIBC.malloc_stats()
        os.dup2(stderr, 2)
        os.close(stderr)
        output.seek(0)
        return int(re.findall(rb"max mmap bytes\s*=\s*(\d+)", output.read())[0])


class Net(nn.Module):
    def __init__(self, frozen: bool) -> None:
        super().__init__()
        LIBC.mallopt(M_MMAP_THRESHOLD, 1 << 14)
        LIBC.mallopt(M_MMAP_MAX, 1 << 16)
        self.blocks = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(DEPTH))
        for number, block in enumerate(self.blocks):
            block.requires_grad_(not (frozen and number % 8))

    def forward(self, inputs: Tensor) -> Tensor:
        for block in self.blocks:
            inputs = inputs + 0.1 * block(inputs).tanh()
        if dist.is_initialized():
            Path(os.environ[PEAKS], str(os.getpid())).write_text(str(read_peak_bytes()))
        return inputs


class Deep(Task):
    def model(self, frozen: bool = False) -> nn.Module:
        return Net(frozen)

    def data(self, split: Split) -> TensorDataset:
        return TensorDataset(torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(0)), torch.arange(8))


def train_plainly(zero: dict[str, Any] | None, precision: str, frozen: bool) -> None:
    """Train with FSDP2, or with this `zero_optimization`. Sharded weights are never built whole."""
    is_mixed = precision == "bfloat16"
    model: Any
    if zero is None:
        from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

        with torch.device("meta"):
            model = Net(frozen)
        for module in (*model.blocks, model):
            fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16 if is_mixed else None, torch.float32))
        for parameter in model.to_empty(device="cpu").parameters():
            nn.init.constant_(parameter, 0.001)
    else:
        import deepspeed

        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # as in Ripieno
        config = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": zero, "zero_force_ds_cpu_optimizer": False}
        config["torch_autocast"] = {"enabled": is_mixed, "dtype": "bfloat16"}
        deepspeed.init_distributed("gloo")
        with deepspeed.zero.Init(config_dict_or_path=config, enabled=zero["stage"] == 3):
            model = Net(frozen)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, foreach=zero is None)  # the default on CUDA; ZeRO steps one flat tensor
    if zero is not None:
        model, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
    for _ in range(STEPS):
        loss = model(torch.randn(1, WIDTH)).square().mean()
        if zero is None:
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        else:
            model.backward(loss)
            model.step()


if __name__ == "__main__":
    dist.init_process_group("gloo")
    train_plainly(*json.loads(sys.argv[1]))
    dist.barrier()
    os._exit(0)  # DeepSpeed's threads are slow to exit
