"""The models and samples of a case, which both sides use. Imports nothing from Ripieno."""

from __future__ import annotations

import random
from itertools import chain, cycle, islice
from typing import Any

import torch
import transformers
from torch import Tensor, nn
from torch.nn.functional import interpolate

from benchmarks.shared_work.cases import CLASSES, DINO, Case

TOPICS = (
    ("dog", "cat", "horse", "bird", "fish", "sheep", "lion", "mouse"),
    ("bus", "train", "truck", "car", "boat", "plane", "taxi", "ship"),
    ("bread", "rice", "soup", "cheese", "apple", "cake", "meat", "salad"),
    ("piano", "guitar", "drum", "violin", "song", "choir", "opera", "jazz"),
)
FILLERS = ("the", "a", "is", "of", "and", "near", "with", "old", "new", "was", "then", "some", "very", "here", "two")
PIXELS = 56


def make_texts(case: Case, split: str) -> list[dict[str, Any]]:
    """Return texts in which each word is one token. A fifth are of the label's topic, and a fifth of any topic."""
    generator, any_topic = random.Random(split), [*chain(*TOPICS)]
    rows = []
    for index, length in enumerate(islice(cycle(case.lengths), case.samples[split])):
        label = index % len(TOPICS)
        sources = generator.choices((TOPICS[label], any_topic, FILLERS), (1, 1, 3), k=length - 2)  # [CLS] and [SEP]
        rows.append({"text": " ".join(map(generator.choice, sources)), "label": label})
    generator.shuffle(rows)
    return rows


def load_images(case: Case, split: str) -> tuple[Tensor, Tensor]:
    """Return scikit-learn's digits, enlarged to [N, 3, PIXELS, PIXELS], and their labels."""
    from sklearn.datasets import load_digits

    pixels, labels = map(torch.as_tensor, load_digits(return_X_y=True))
    parts = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0)).chunk(len(case.samples))
    chosen = parts[list(case.samples).index(split)][: case.samples[split]]
    images = interpolate(pixels[chosen].float().view(-1, 1, 8, 8) / 8 - 1, PIXELS, mode="bilinear")
    return images.repeat(1, 3, 1, 1), labels[chosen]


def choose_config(case: Case) -> dict[str, Any]:
    """Return the arguments of `from_pretrained`."""
    no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    return {} if case.obstacle == "dropout" else no_dropout


def load_model(case: Case) -> Any:
    head = "AutoModelForImageClassification" if case.checkpoint == DINO else "AutoModelForSequenceClassification"
    config = {"num_labels": CLASSES[case.checkpoint], **choose_config(case)}
    return select_trained(case, getattr(transformers, head).from_pretrained(case.checkpoint, **config))


def select_trained(case: Case, model: Any) -> Any:
    """Freeze what the case does not train, and add its adapters."""
    if case.trained == "adapters":
        from peft import LoraConfig, get_peft_model

        return get_peft_model(model, LoraConfig(task_type="SEQ_CLS", r=8, target_modules=["query", "value"]))
    if case.trained != "all":
        model.requires_grad_(False)
        get_top(case, model).requires_grad_(True)
    return model


def get_top(case: Case, model: Any) -> nn.Sequential:
    """Return the modules above the frozen blocks."""
    below_head = (model.bert.encoder.layer[-1], model.bert.pooler) if case.trained == "top block" else ()
    return nn.Sequential(*below_head, model.classifier)
