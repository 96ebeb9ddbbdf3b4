"""What the peers' programs share: a classifier of prepared tensors, the manual remedies, and the evaluation."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from transformers import AutoTokenizer

from benchmarks.shared_work import models_and_data
from benchmarks.shared_work.cases import BATCH_SIZE, DINO, FEATURES, GROUPED, Case


class Samples(NamedTuple):
    """`inputs` are images, stored features, or token ids that are padded with 0."""

    inputs: Tensor
    labels: Tensor

    def count_tokens(self) -> Tensor:
        return self.inputs.count_nonzero(1)


class Classifier(nn.Module):
    """A transformers model that returns logits, and pads texts only to the longest of their batch."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    def forward(self, inputs: Tensor) -> Any:
        if inputs.is_floating_point():
            return self.model(inputs).logits
        ids = inputs[:, : int(inputs.count_nonzero(1).max())]
        return self.model(input_ids=ids, attention_mask=ids != 0).logits


def prepare(case: Case, remedy: str) -> tuple[nn.Module, dict[str, Samples]]:
    """Return the model and the splits. With `FEATURES`, they are the model's top and its inputs."""
    torch.set_num_threads(1)
    torch.manual_seed(case.seed)
    model, splits = Classifier(models_and_data.load_model(case)), _load_splits(case)
    if remedy != FEATURES:
        return model, splits
    top = models_and_data.get_top(case, model.model)
    return top, {name: _store_features(model, top, samples) for name, samples in splits.items()}


@torch.no_grad()
def compute_accuracy(model: nn.Module, samples: Samples, remedy: str) -> float:
    model.eval()
    order = samples.count_tokens().argsort() if remedy == GROUPED else torch.arange(len(samples.labels))
    hits = [model(samples.inputs[batch]).argmax(1) == samples.labels[batch] for batch in order.split(BATCH_SIZE)]
    return torch.cat(hits).float().mean().item()


def write_results(model: nn.Module, test: Samples, remedy: str) -> None:
    """Save the trained weights and their test accuracy in the working directory."""
    torch.save({name: weight for name, weight in model.named_parameters() if weight.requires_grad}, "model.pt")
    Path("scores.json").write_text(json.dumps(compute_accuracy(model, test, remedy)), encoding="utf-8")


def _load_splits(case: Case) -> dict[str, Samples]:
    if case.checkpoint == DINO:
        return {split: Samples(*models_and_data.load_images(case, split)) for split in case.samples}
    tokenizer, splits = AutoTokenizer.from_pretrained(case.checkpoint), {}
    for split in case.samples:
        rows = models_and_data.make_texts(case, split)
        ids = tokenizer([row["text"] for row in rows], padding=True, return_tensors="pt").input_ids
        splits[split] = Samples(ids, torch.tensor([row["label"] for row in rows]))
    return splits


@torch.no_grad()
def _store_features(model: nn.Module, top: nn.Sequential, samples: Samples) -> Samples:
    features: list[Tensor] = []
    with top[0].register_forward_pre_hook(lambda _, inputs: features.append(inputs[0])):
        for batch in samples.inputs.split(BATCH_SIZE):
            model(batch)
    return Samples(torch.cat(features), samples.labels)
