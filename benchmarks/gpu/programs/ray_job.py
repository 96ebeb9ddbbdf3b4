"""A Ray job that trains on its GPU. `python -m programs.ray_job FILE` also says whether it may read the file."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import ray
import torch
import torch.distributed as dist
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

from ripieno import Split

from .tasks import Dropout


def can_read(file: str) -> bool:
    try:
        Path(file).read_bytes()
    except PermissionError:
        return False
    return True


def train(forbidden_file: str) -> dict[str, object]:
    device = torch.accelerator.current_accelerator()
    assert device is not None
    dist.init_process_group(dist.get_default_backend_for_device(device), store=dist.HashStore(), rank=0, world_size=1)
    torch.manual_seed(0)
    images, labels = (tensor.to(device) for tensor in Dropout().data(Split.TRAIN).tensors)
    model = DistributedDataParallel(Dropout().model().to(device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for _ in range(20):
        scores = model(images)
        cross_entropy(scores, labels).backward()
        optimizer.step()
        optimizer.zero_grad()
    accuracy = (scores.argmax(1) == labels).float().mean().item()
    dist.destroy_process_group()
    return {"device": scores.device.type, "accuracy": accuracy, "confined": not can_read(forbidden_file)}


if __name__ == "__main__":
    ray.init()
    print("RESULT", json.dumps(ray.get(ray.remote(num_gpus=1)(train).remote(sys.argv[1]))), flush=True)
