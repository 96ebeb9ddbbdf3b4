"""One rank of a script that is compiled, is in bfloat16 or accumulates, under overlapped DDP or `BackupWorkers`.

`python -m benchmarks.multi_node.variant_loop SETTINGS [RANK]`, with SETTINGS as JSON; only DDP is given its RANK. It
trains until it is killed. Rank 0 writes `time gradients workers` for each step.
"""

import json
import os
import sys
import time
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler

from benchmarks.multi_node.baselines import PORT, SAMPLES
from benchmarks.multi_node.model_and_data import (
    BACKWARD_SHARE,
    BATCH_SIZE,
    LAYERS,
    LEARNING_RATE,
    SleepingMlp,
    make_data,
)
from ripieno.distributed import BackupWorkers, balance, init_process_group

ACCUMULATE = 4


@torch.library.custom_op("multi_node::sleep", mutates_args=())
def _sleep(hidden: Tensor, forward_s: float, backward_s: float) -> Tensor:
    """The identity, as an operator that a compiled graph can contain."""
    time.sleep(forward_s)
    return hidden.clone()


_sleep.register_fake(lambda hidden, forward_s, backward_s: torch.empty_like(hidden))
_sleep.register_autograd(
    lambda ctx, gradient: (_sleep(gradient, ctx.seconds, 0.0), None, None),
    setup_context=lambda ctx, inputs, output: setattr(ctx, "seconds", inputs[2]),
)


class TraceableMlp(SleepingMlp):
    """The same model, which `torch.compile` captures as one graph. It returns the loss."""

    def forward(self, inputs: Tensor, labels: Tensor) -> Tensor:  # type: ignore[override]
        layer_s = self.compute_s / LAYERS
        hidden = self.stem(inputs.to(self.stem.weight.dtype))
        for layer in self.layers:
            hidden = hidden + _sleep(layer(hidden), layer_s * (1 - BACKWARD_SHARE), layer_s * BACKWARD_SHARE).tanh()
        return nn.functional.cross_entropy(self.head(hidden), labels)


def run_ddp_passes(module: nn.Module, accumulate: int) -> Iterator[None]:
    """Yield after the backward passes of each step. Each layer has a bucket."""
    layer_mib = sum(parameter.nbytes for parameter in module.parameters()) / LAYERS / 2**20
    model = nn.parallel.DistributedDataParallel(module, bucket_cap_mb=0.9 * layer_mib, gradient_as_bucket_view=True)
    for number, batch in enumerate(_make_loader(), 1):
        with model.no_sync() if number % accumulate else nullcontext():
            (model(*batch) / accumulate).backward()
        if number % accumulate == 0:
            yield


def run_script_passes(module: nn.Module, optimizer: torch.optim.Optimizer, accumulate: int) -> Iterator[None]:
    """Yield after the backward passes of each step, which counts as many batches as DDP's."""
    model = BackupWorkers(module, optimizer, quorum="full")
    for step in balance(_make_loader(), model, accumulate=accumulate):
        for batch in step:
            (model(*batch) * step.weight).backward()
        yield


def _make_loader() -> DataLoader[Any]:
    data = make_data(SAMPLES)
    return DataLoader(data, BATCH_SIZE, sampler=DistributedSampler(data))


def main(settings: dict[str, Any], ddp_rank: int | None = None) -> None:
    ranks = settings["ranks"]
    variant = settings["variant"]
    rank = int(os.environ["RANK"]) if ddp_rank is None else ddp_rank
    Path("/proc/self/comm").write_text(f"worker-{rank}")
    torch.set_num_threads(1)
    torch.manual_seed(0)
    accumulate = ACCUMULATE if variant == "accumulation" else 1
    module: Any = TraceableMlp(settings["parameters"], settings["compute_s"] / accumulate)
    if variant == "bfloat16":
        module.bfloat16()
    if variant == "compiled":
        module = torch.compile(module, backend="aot_eager")  # the graphs of Inductor, without its minutes of C++
    optimizer = torch.optim.AdamW(module.parameters(), LEARNING_RATE)
    if ddp_rank is None:
        init_process_group()
        passes = run_script_passes(module, optimizer, accumulate)
    else:
        dist.init_process_group("gloo", init_method=f"tcp://{settings['first']}:{PORT}", rank=rank, world_size=ranks)
        passes = run_ddp_passes(module, accumulate)
    with Path(settings["steps"]).open("a") as steps:
        for _ in passes:
            optimizer.step()
            optimizer.zero_grad()
            if rank == 0:
                print(time.monotonic(), ranks * accumulate, ranks, file=steps, flush=True)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]), *map(int, sys.argv[2:]))
