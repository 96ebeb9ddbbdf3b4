"""Tasks whose device fails, or silently computes wrong bits."""

import json
import os
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import Task
from tests.support import standin


def get_worker_name():
    """Return the name of this worker, or of the worker that this rank belongs to."""
    name = Path("/proc/self/comm").read_text().strip()
    return os.environ.get("TEST_WORKER", name)


class Words(Task):
    def __init__(self):
        if get_worker_name().startswith("worker"):
            os.environ["TEST_WORKER"] = get_worker_name()  # for its ranks

    def model(self, width: int = 8):
        """At width 10, which a dry run does not try, an index is out of range: on CUDA, a device-side assert."""
        words = 10 if width == 10 else 50
        return nn.Sequential(nn.Embedding(words, width), nn.Flatten(), nn.Dropout(0.1), nn.Linear(4 * width, 2))

    def data(self, split):
        words = torch.randint(50, (64, 4), generator=torch.Generator().manual_seed(len(split)))
        return TensorDataset(words, words[:, 0] % 2)


class BrokenGpu(Words):
    """The GPUs in BROKEN_GPUS fail in every pass. Each worker process records its environment."""

    def loss(self, model, batch):
        gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "")
        if "NCCL_SOCKET_IFNAME" in os.environ:  # not in the dry run
            seen = {"gpu": gpu, "nccl": os.environ["NCCL_SOCKET_IFNAME"], "memory": standin.state.memory_fraction}
            Path(f"process-{os.getpid()}").write_text(json.dumps(seen))
            if gpu in os.environ.get("BROKEN_GPUS", ""):
                standin.state.error = os.environ.get("GPU_ERROR", "uncorrectable ECC error encountered")
        return super().loss(model, batch)


class BrokenFirstGpu(Words):
    """GPU 0 fails in every pass, also in the dry run."""

    def loss(self, model, batch):
        if os.environ.get("CUDA_VISIBLE_DEVICES") == "0":
            standin.state.error = "uncorrectable ECC error encountered"
        return super().loss(model, batch)


class FlippedBit(Words):
    """On worker-1, one bit flips in each backward pass."""

    def loss(self, model, batch):
        def flip(gradient):
            gradient = gradient.clone()
            gradient.view(torch.int32)[0, 0] ^= 1 << 12
            return gradient

        outputs = model(batch[0])
        if get_worker_name() == "worker-1" and outputs.requires_grad:
            outputs.register_hook(flip)
        return nn.functional.cross_entropy(outputs, batch[1])
