"""An MLP, a ResNet and a transformer, as a Task and as a DDP script.

At each training pass, a process appends its clock, its peak memory and the simulated GPU's counters to its own file.
"""

from __future__ import annotations

import json
import os
import resource
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from ripieno import Split, Task

SETTINGS = "RIPIENO_STEP_SETTINGS"
"""Environment variable: a JSON object with the keys "model", "samples" and "records", which is a folder."""

BATCH_SIZE = 32
LEARNING_RATE = 1e-4
CLASSES = 10
VOCABULARY = 20_000
TOKENS = 16


def _record_pass(model: nn.Module, inputs: tuple[Tensor, ...]) -> None:
    if not model.training:
        return
    record = {"time_s": time.monotonic(), "peak_bytes": 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss}
    if not inputs[0].is_cpu:
        from tests.support import standin

        record |= vars(standin.state.total)
        torch.accelerator.reset_peak_memory_stats()
    with Path(json.loads(os.environ[SETTINGS])["records"], str(os.getpid())).open("a") as file:
        print(json.dumps(record), file=file)


class Residual(nn.Sequential):
    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = super().forward(inputs)  # type: ignore[no-untyped-call]
        return torch.relu(inputs + outputs)


class MeanOverPositions(nn.Module):
    def forward(self, inputs: Tensor) -> Tensor:
        return inputs.mean(dim=(2, 3) if inputs.dim() == 4 else 1)


def build_mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(784, 768), nn.ReLU(), nn.Linear(768, 512), nn.ReLU(), nn.Linear(512, CLASSES))


def build_resnet(width: int = 32, depth: int = 16) -> nn.Module:
    def convolve() -> list[nn.Module]:
        return [nn.Conv2d(width, width, 3, padding=1), nn.BatchNorm2d(width)]

    blocks = [Residual(*convolve(), nn.ReLU(), *convolve()) for _ in range(depth)]
    stem = nn.Conv2d(3, width, 3, stride=2, padding=1)
    return nn.Sequential(stem, *blocks, MeanOverPositions(), nn.Linear(width, CLASSES))


def build_transformer(width: int = 256, depth: int = 6) -> nn.Module:
    layers = [nn.TransformerEncoderLayer(width, 4, 4 * width, dropout=0.0, batch_first=True) for _ in range(depth)]
    return nn.Sequential(nn.Embedding(VOCABULARY, width), *layers, MeanOverPositions(), nn.Linear(width, CLASSES))


MODELS = {"MLP": build_mlp, "ResNet": build_resnet, "transformer": build_transformer}
SHAPES = {"MLP": (784,), "ResNet": (3, 16, 16)}


class Ordinary(Task):
    """One of the models, on random data."""

    def model(self) -> nn.Module:
        model = MODELS[json.loads(os.environ[SETTINGS])["model"]]()
        model.register_forward_pre_hook(_record_pass)
        return model

    def data(self, split: Split) -> TensorDataset:
        settings = json.loads(os.environ[SETTINGS])
        count = settings["samples"] if split == "train" else BATCH_SIZE
        shape = SHAPES.get(settings["model"])
        inputs = torch.randint(VOCABULARY, (count, TOKENS)) if shape is None else torch.randn(count, *shape)
        return TensorDataset(inputs, torch.randint(CLASSES, (count,)))


def train_with_ddp(device: str) -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    task = Ordinary()
    model = nn.parallel.DistributedDataParallel(task.model().to(device))
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE)
    samples = task.data(Split.TRAIN)
    for inputs, labels in DataLoader(samples, BATCH_SIZE, sampler=DistributedSampler(samples)):
        loss = nn.functional.cross_entropy(model(inputs.to(device)), labels.to(device))
        torch.autograd.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
    dist.destroy_process_group()
