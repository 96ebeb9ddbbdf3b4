"""The same training as a plain loop: torchrun --nproc-per-node 2 -m benchmarks.gangs.plain_loop ENGINE STEPS MODEL FILE

MODEL holds the model's arguments as JSON. Rank 0 writes its step times to FILE.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.gangs.settings import BATCH, CLIP_NORM, LEARNING_RATE, LOCAL_STEPS
from examples.gpt.task import Bytes, Gpt
from ripieno import Split

Step = Callable[[Tensor, Tensor], None]
TASK = Bytes()


def plain(model: nn.Module) -> Step:
    """Return the step function for DDP and FSDP."""
    parameters = list(model.parameters())
    optimizer = torch.optim.AdamW(parameters, lr=LEARNING_RATE)

    def step(inputs: Tensor, targets: Tensor) -> None:
        TASK.loss(model, (inputs, targets)).backward()
        nn.utils.clip_grad_norm_(parameters, CLIP_NORM)
        optimizer.step()
        optimizer.zero_grad()

    return step


def ddp(model: Gpt) -> Step:
    return plain(nn.parallel.DistributedDataParallel(model))


def fsdp(model: Gpt) -> Step:
    from torch.distributed.fsdp import fully_shard

    for block in model.blocks:
        fully_shard(block)
    fully_shard(model)
    return plain(model)


def deepspeed(model: Gpt) -> Step:
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # as in Ripieno
    config = {
        "train_micro_batch_size_per_gpu": BATCH // dist.get_world_size(),
        "optimizer": {"type": "AdamW", "params": {"lr": LEARNING_RATE, "torch_adam": True}},
        "zero_optimization": {"stage": 2},
        "gradient_clipping": CLIP_NORM,
    }
    engine, *_ = deepspeed.initialize(model=model, model_parameters=model.parameters(), config=config)

    def step(inputs: Tensor, targets: Tensor) -> None:
        engine.backward(TASK.loss(engine, (inputs, targets)))
        engine.step()

    return step


def train(engine: str, steps: int, arguments: dict[str, int], file: Path) -> None:
    """Train in an existing process group. Write the time after LOCAL_STEPS and the median later step to `file`."""
    torch.set_num_threads(1)
    rank, ranks = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    step = {"ddp": ddp, "fsdp": fsdp, "deepspeed": deepspeed}[engine](TASK.model(**arguments))
    data, step_times, first_s = TASK.data(Split.TRAIN), list[float](), 0.0
    for number in range(steps):
        started_s = time.perf_counter()
        samples = [data[number * BATCH + one] for one in range(rank, BATCH, ranks)]
        step(torch.stack([inputs for inputs, _ in samples]), torch.stack([targets for _, targets in samples]))
        step_times.append(time.perf_counter() - started_s)
        if number + 1 == LOCAL_STEPS:
            first_s = time.time()
    if rank == 0:
        file.write_text(json.dumps([first_s, median(step_times[LOCAL_STEPS:])]))


if __name__ == "__main__":
    dist.init_process_group("gloo")
    train(sys.argv[1], int(sys.argv[2]), json.loads(sys.argv[3]), Path(sys.argv[4]))
    os._exit(0)  # DeepSpeed's threads are slow to exit
