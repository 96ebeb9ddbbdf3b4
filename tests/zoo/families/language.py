"""Models of the transformers library with random weights, and adapters of peft."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from torch import Tensor

from tests.zoo.model_case import Animal, Batch, labelled, tokens

WORDS = tokens(length=7, words=20)


def language(model: Any, batch: Batch) -> Tensor:
    loss: Tensor = model(input_ids=batch[0], labels=batch[0]).loss
    return loss


def labels(model: Any, batch: Batch) -> Tensor:
    loss: Tensor = model(batch[0], labels=batch[1]).loss
    return loss


def animal(name: str, model: str, data: Any = WORDS, loss: Any = language) -> Animal:
    """model: a function of `language_models`, which only a process that makes one imports."""
    return Animal(name, lambda: getattr(import_module("tests.zoo.language_models"), model)(), data, loss)


ANIMALS = [
    animal("gpt-2", "gpt2"),
    animal("bert", "bert"),
    animal("distilbert under a head", "distilbert", loss=labels),
    animal("llama", "llama"),
    animal("mixtral", "mixtral"),
    animal("t5", "t5"),
    animal("vit", "vit", labelled(3, 8, 8), labels),
    animal("lora", "lora"),
    animal("dora", "dora"),
    animal("ia3", "ia3"),
    animal("prompt", "prompt"),
]
