"""The small Tasks of the checks. Each leaves evidence of where it trained in the folder that MARKS names."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import Dataset, TensorDataset

from ripieno import Split, Task

from .images import CLASSES, draw_images, make_generator

MARKS = "GPU_BENCHMARK_MARKS"
BATCH = 64
"""The default batch size. The probes of a dry run or an export have fewer samples, and may use the CPU."""

SIDE, WORDS, LENGTH = 8, 20, 6
FIRST_BAD_STEP = 10
BROKEN_WIDTH = 10


def _leave_mark(name: str) -> None:
    Path(os.environ[MARKS], name).touch()


def _count_samples(split: str) -> int:
    return 16 * BATCH if split == Split.TRAIN else 4 * BATCH


class Classifier(Task):
    def model(self, width: int = 32) -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(3 * SIDE * SIDE, width), nn.ReLU(), nn.Linear(width, CLASSES))

    def data(self, split: Split) -> TensorDataset:
        return TensorDataset(*draw_images(split, _count_samples(split), SIDE))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        outputs = model(batch[0])
        if model.training and len(outputs) == BATCH:
            _leave_mark(f"device-{outputs.device.type}-{os.getpid()}")
        return self.compare(outputs, batch[-1])

    def compare(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return functional.cross_entropy(outputs, targets)


class Dropout(Classifier):
    """Convolutions and the GPU's random numbers, which a replay must repeat."""

    def model(self, width: int = 8) -> nn.Module:
        features = nn.Conv2d(3, width, 3, padding=1), nn.BatchNorm2d(width), nn.ReLU(), nn.Dropout(0.2)
        return nn.Sequential(*features, nn.Flatten(), nn.Linear(width * SIDE * SIDE, CLASSES))


class Pooling(Classifier):
    """The adaptive pooling of VGG and AlexNet, whose backward pass CUDA cannot run deterministically."""

    def model(self, width: int = 8) -> nn.Module:
        features = nn.Conv2d(3, width, 3, padding=1), nn.ReLU(), nn.AdaptiveAvgPool2d(3)
        return nn.Sequential(*features, nn.Flatten(), nn.Linear(width * 9, CLASSES))


class Segmentation(Classifier):
    """A cross entropy for each pixel, whose class is its brightest channel."""

    def model(self, width: int = 16) -> nn.Module:
        return nn.Sequential(nn.Conv2d(3, width, 3, padding=1), nn.ReLU(), nn.Conv2d(width, 3, 1))

    def data(self, split: Split) -> TensorDataset:
        images, _ = super().data(split).tensors
        return TensorDataset(images, images.argmax(1))


class ClassWeights(Classifier):
    """A criterion with a tensor, which the Task holds and never moves."""

    def __init__(self) -> None:
        self.criterion = nn.CrossEntropyLoss(weight=torch.linspace(1, 2, CLASSES))

    def compare(self, outputs: Tensor, targets: Tensor) -> Tensor:
        loss: Tensor = self.criterion(outputs, targets)
        return loss


class RowReader(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.lstm = nn.LSTM(3 * SIDE, width, batch_first=True)
        self.head = nn.Linear(width, CLASSES)

    def forward(self, images: Tensor) -> Tensor:
        states, _ = self.lstm(images.transpose(1, 2).flatten(2))
        scores: Tensor = self.head(states.mean(1))
        return scores


class Recurrent(Classifier):
    """An LSTM, for which cuDNN has no backward pass in eval mode."""

    def model(self, width: int = 32) -> nn.Module:
        return RowReader(width)


class Transcription(Classifier):
    """CTC. Each word of a text lasts two frames, and differs from the word before it. Class 0 is the blank."""

    def model(self, width: int = 16) -> nn.Module:
        return nn.Sequential(nn.Embedding(WORDS + 1, width), nn.Linear(width, WORDS + 1))

    def data(self, split: Split) -> TensorDataset:
        gaps = torch.randint(1, WORDS, (_count_samples(split), LENGTH), generator=make_generator(split))
        words = gaps.cumsum(1) % WORDS + 1
        return TensorDataset(words.repeat_interleave(2, 1), words)

    def compare(self, outputs: Tensor, targets: Tensor) -> Tensor:
        lengths = torch.full((len(targets),), LENGTH)
        return functional.ctc_loss(outputs.log_softmax(2).transpose(0, 1), targets, 2 * lengths, lengths)

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        frames, words = batch
        outputs = model(frames)
        accuracy = (outputs.argmax(2) == frames).float().mean()
        return {"accuracy": accuracy.item(), "loss": self.compare(outputs, words).item()}


class Lookup(Classifier):
    """At BROKEN_WIDTH, an index is out of range. On a GPU, that is a device-side assert, which breaks the process."""

    def model(self, width: int = 8) -> nn.Module:
        rows = 2 if width == BROKEN_WIDTH else WORDS
        return nn.Sequential(nn.Embedding(rows, width), nn.Flatten(), nn.Linear(LENGTH * width, 2))

    def data(self, split: Split) -> TensorDataset:
        words = torch.randint(WORDS, (_count_samples(split), LENGTH), generator=make_generator(split))
        return TensorDataset(words, words[:, 0] % 2)


class Diverging(Classifier):
    """The loss is NaN from FIRST_BAD_STEP on. A sample carries its step, so a restarted worker fails alike."""

    def data(self, split: Split) -> TensorDataset:
        count = 100 * BATCH if split == Split.TRAIN else BATCH
        images, labels = draw_images(split, count, SIDE)
        return TensorDataset(images, torch.arange(count) // BATCH, labels)

    def order(self, data: Dataset[Any], samples: Tensor) -> Tensor:
        return samples

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss = super().loss(model, batch)
        if len(batch[1]) < BATCH:
            return loss
        step = int(batch[1][0])
        _leave_mark(f"step-{step}")
        return loss * torch.nan if step >= FIRST_BAD_STEP else loss
