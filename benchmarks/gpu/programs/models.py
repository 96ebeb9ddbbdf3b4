"""The timed Tasks: well-known shapes with random weights. With `tiny`, each keeps its code and loses its size."""

from __future__ import annotations

import os
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset

from ripieno import Split, Task

from .images import CLASSES, draw_images, make_generator
from .stopwatch import count_step

BASE = "GPU_BENCHMARK_BASE"
"""The variable with the folder of the adapters' base model."""

LLAMA_WORDS, TINY_WORDS = 32_000, 64


class Repeated(Dataset[tuple[Tensor, ...]]):
    """A long data set that repeats a few rows. No loader can index it by whole batches, so all read it alike."""

    def __init__(self, count: int, *columns: Tensor) -> None:
        self.count = count
        self.columns = columns

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> tuple[Tensor, ...]:
        if index >= self.count:
            raise IndexError(index)
        return tuple(column[index % len(column)] for column in self.columns)


class Timed(Task):
    def __init__(self, samples: int, tiny: bool) -> None:
        self.samples = samples
        self.tiny = tiny

    def score(self, model: nn.Module, batch: Any) -> dict[str, Tensor]:
        """Return the metrics on the device, where a plain loop sums them."""
        raise NotImplementedError

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        raise NotImplementedError

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {name: value.item() for name, value in self.score(model, batch).items()}


class Images(Timed):
    side, distinct = 32, 1000

    def data(self, split: Split) -> Repeated:
        distinct = 50 if self.tiny else self.distinct
        images = draw_images(split, distinct, 32 if self.tiny else self.side)
        return Repeated(self.samples if split == Split.TRAIN else distinct, *images)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        images, labels = batch
        count_step(model, images)
        return cross_entropy(model(images), labels)

    def score(self, model: nn.Module, batch: Any) -> dict[str, Tensor]:
        images, labels = batch
        scores = model(images)
        return {"accuracy": (scores.argmax(1) == labels).float().mean(), "loss": cross_entropy(scores, labels)}


class Mlp(Images):
    def model(self) -> nn.Module:
        width = 8 if self.tiny else 512
        hidden = nn.Linear(3 * 32 * 32, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()
        return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(width, CLASSES))


class Cnn(Images):
    """Two convolutions and two linear layers, as is usual in federated benchmarks."""

    def model(self) -> nn.Module:
        width = 2 if self.tiny else 32
        first = nn.Conv2d(3, width, 5), nn.ReLU(), nn.MaxPool2d(2)
        second = nn.Conv2d(width, 2 * width, 5), nn.ReLU(), nn.MaxPool2d(2)
        head = nn.Linear(50 * width, 16 * width), nn.ReLU(), nn.Linear(16 * width, CLASSES)
        return nn.Sequential(*first, *second, nn.Flatten(), *head)


def _convolve(inputs: int, outputs: int, size: int, stride: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), nn.BatchNorm2d(outputs))


class ResidualBlock(nn.Module):
    def __init__(self, inputs: int, width: int, stride: int, is_bottleneck: bool) -> None:
        super().__init__()
        self.outputs = 4 * width if is_bottleneck else width
        if is_bottleneck:
            middle = _convolve(width, width, 3, stride), nn.ReLU(inplace=True)
            layers = [_convolve(inputs, width, 1), nn.ReLU(inplace=True), *middle, _convolve(width, self.outputs, 1)]
        else:
            layers = [_convolve(inputs, width, 3, stride), nn.ReLU(inplace=True), _convolve(width, width, 3)]
        self.branch = nn.Sequential(*layers)
        keeps_shape = stride == 1 and inputs == self.outputs
        self.shortcut = nn.Identity() if keeps_shape else _convolve(inputs, self.outputs, 1, stride)

    def forward(self, features: Tensor) -> Tensor:
        return torch.relu(self.branch(features) + self.shortcut(features))


def _build_resnet(stem: nn.Module, width: int, depths: tuple[int, ...], *, is_bottleneck: bool) -> nn.Module:
    blocks: list[ResidualBlock] = []
    for stage, depth in enumerate(depths):
        for place in range(depth):
            inputs = blocks[-1].outputs if blocks else width
            stride = 2 if stage and not place else 1
            blocks.append(ResidualBlock(inputs, width << stage, stride, is_bottleneck))
    return nn.Sequential(stem, *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(blocks[-1].outputs, CLASSES))


class ResNet18(Images):
    """The variant for CIFAR-10, whose first layer keeps the resolution."""

    def model(self) -> nn.Module:
        width, depths = (2, (1, 1)) if self.tiny else (64, (2, 2, 2, 2))
        stem = nn.Sequential(_convolve(3, width, 3), nn.ReLU(inplace=True))
        return _build_resnet(stem, width, depths, is_bottleneck=False)


class ResNet50(Images):
    side, distinct = 224, 128

    def model(self) -> nn.Module:
        width, depths = (2, (1, 1)) if self.tiny else (64, (3, 4, 6, 3))
        stem = nn.Sequential(_convolve(3, width, 7, 2), nn.ReLU(inplace=True), nn.MaxPool2d(3, 2, 1))
        return _build_resnet(stem, width, depths, is_bottleneck=True)


class Texts(Timed):
    words: int
    length: int

    def data(self, split: Split) -> Repeated:
        count = self.samples if split == Split.TRAIN else 8
        words, length = (TINY_WORDS, 8) if self.tiny else (self.words, self.length)
        return Repeated(count, torch.randint(words, (min(count, 4096), length), generator=make_generator(split)))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        (tokens,) = batch
        count_step(model, tokens)
        loss: Tensor = model(input_ids=tokens, labels=tokens).loss
        return loss

    def score(self, model: nn.Module, batch: Any) -> dict[str, Tensor]:
        return {"loss": self.loss(model, batch)}


class Gpt2(Texts):
    words, length = 50_257, 1024

    def model(self) -> nn.Module:
        from transformers import GPT2Config, GPT2LMHeadModel

        tiny = {"vocab_size": TINY_WORDS, "n_embd": 16, "n_layer": 1, "n_head": 2, "bos_token_id": 0, "eos_token_id": 0}
        return GPT2LMHeadModel(GPT2Config.from_dict({"use_cache": False, **(tiny if self.tiny else {})}))


class Lora(Texts):
    """LoRA on the 16-bit Llama that `programs.llama_base` has saved."""

    words, length = LLAMA_WORDS, 512

    def model(self) -> nn.Module:
        from peft import LoraConfig, get_peft_model
        from transformers import AutoModelForCausalLM

        base = AutoModelForCausalLM.from_pretrained(os.environ[BASE], dtype=torch.bfloat16)
        return get_peft_model(base, LoraConfig(r=16, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM"))
