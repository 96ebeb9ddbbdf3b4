"""Tasks that inject faults into the stand-in's NCCL and streams."""

from __future__ import annotations

import gc
import os
import signal
from functools import cache, partial
from itertools import count
from pathlib import Path
from threading import Event
from time import sleep

import torch
from torch import nn

from ripieno.trainers.gradient_exchange import nccl_backend
from tests.support.device_usage_task import FAULTS
from tests.support.digits_task import Digits
from tests.support.standin import nccl, streams

FAULT = "RIPIENO_TEST_NCCL_FAULT"
GARBAGE = "RIPIENO_TEST_GARBAGE"
"""Environment variable: a file to which each pass adds the device bytes that it has found in reference cycles."""

WIDTH = 768  # enough for the exchange to overlap with backward
STALL_S = 8

_passes = count(1)


def claim(name: str) -> bool:
    """Return True in the first call of all processes."""
    try:
        Path(os.environ[FAULTS], name).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def _return_late(error):
    """Give the other members time to commit, which they must not do."""
    sleep(1)
    return error


@cache
def _inject(fault: str) -> None:
    buckets, shard = count(1), os.environ.get("RANK", "0")

    def finish(backend, data):
        if data.dtype is not torch.int32 or next(buckets) != 4 or not claim(f"{backend.rank}.{shard}"):
            return
        if fault == "garbage":  # on all members, although only one sees the error
            nccl.fill_with_garbage(data)
            if backend.rank == 1:
                backend.report_error()
                backend.get_error = partial(_return_late, backend.get_error())
        elif backend.rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        else:
            if fault == "hanging abort" and backend.rank == 0:
                backend.abort, nccl_backend.ABORT_S = Event().wait, 0.5
            raise RuntimeError("remote process exited")

    if fault in ("garbage", "death", "hanging abort"):
        nccl.ProcessGroupNCCL.finish = finish


def _record_garbage() -> None:
    gc.disable()
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    size = sum(item.nbytes for item in gc.garbage if type(item) is torch.Tensor and not item.is_cpu)
    with Path(os.environ[GARBAGE]).open("a") as file:
        print(size, file=file)


def _fail_backward(_) -> None:
    if next(_passes) == 4 and claim("backward"):
        raise ArithmeticError("injected")


class Net(nn.Module):
    def __init__(self, variant: str) -> None:
        super().__init__()
        self.layers = nn.ModuleList([nn.Linear(64, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 10)])
        self.layers[0].requires_grad_("frozen" not in variant)
        self.unused = nn.Linear(3, 3) if "unused" in variant else None
        if "tied" in variant:
            self.layers.insert(2, nn.Linear(WIDTH, WIDTH))
            self.layers[2].weight = self.layers[1].weight
        if "norm" in variant:
            self.layers.insert(1, nn.BatchNorm1d(WIDTH))
        if os.environ.get(FAULT) == "backward":
            self.layers[0].weight.register_post_accumulate_grad_hook(_fail_backward)

    def forward(self, inputs):
        if GARBAGE in os.environ:
            _record_garbage()
        for layer in self.layers:
            inputs = layer(inputs.tanh())
        if os.environ.get(FAULT) == "stall" and inputs.requires_grad and next(_passes) == 5 and claim("stall"):
            inputs.register_hook(lambda _: streams.sleep_cycles(STALL_S * streams.CYCLES_PER_S))
        return inputs


class Faulty(Digits):
    def model(self, variant: str = "") -> nn.Module:
        _inject(os.environ.get(FAULT, ""))
        return Net(variant)
