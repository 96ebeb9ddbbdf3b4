"""Models of the transformers library with random weights, and adapters of peft."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from torch import Tensor

from tests.trainers.zoo.model_case import Batch, ModelCase, labeled, tokens

WORDS = tokens(length=7, words=20)


def language(model: Any, batch: Batch) -> Tensor:
    loss: Tensor = model(input_ids=batch[0], labels=batch[0]).loss
    return loss


def labels(model: Any, batch: Batch) -> Tensor:
    loss: Tensor = model(batch[0], labels=batch[1]).loss
    return loss


def case(name: str, model: str, data: Any = WORDS, loss: Any = language) -> ModelCase:
    """`model` names a function of `language_models`, which is imported only when the model is built."""
    return ModelCase(name, lambda: getattr(import_module("tests.trainers.zoo.language_models"), model)(), data, loss)


CASES = [
    case("gpt-2", "gpt2"),
    case("bert", "bert"),
    case("distilbert classifier", "distilbert", loss=labels),
    case("llama", "llama"),
    case("mixtral", "mixtral"),
    case("t5", "t5"),
    case("vit", "vit", labeled(3, 8, 8), labels),
    case("lora", "lora"),
    case("dora", "dora"),
    case("ia3", "ia3"),
    case("prompt", "prompt"),
]
