"""Inference, validation and conversion of the labels and padding of a `HuggingFaceTask`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any
from unicodedata import normalize

import torch
from torch import Tensor
from torch.utils.data import Subset

from ripieno.trainers.model_interface import find_head, find_order, list_label_names
from ripieno.trainers.tasks.default_prediction_columns import Targets
from ripieno.trainers.tasks.metrics import IGNORE_INDEX


def infer_numeric_config(labels: Sequence[Any], objective: str, known_classes: int) -> dict[str, Any]:
    """Return `num_labels` and `problem_type` for numeric labels, given the checkpoint's number of classes."""
    first = labels[0]
    values = {item for label in labels for item in (label if isinstance(label, list) else [label])}
    numeric = {value for value in values if isinstance(value, int | float) and value != IGNORE_INDEX}
    if objective == "classification" and isinstance(first, list):
        is_regression = any(isinstance(number, float) and not 0 <= number <= 1 for number in numeric)
        return {
            "num_labels": len(first),
            "problem_type": "regression" if is_regression else "multi_label_classification",
        }
    if objective == "classification" and isinstance(first, float):
        return {"num_labels": 1, "problem_type": "regression"}
    count = max(numeric, default=0) + 1
    are_ids = isinstance(count, int) and count <= 2 * len(numeric)  # class ids are dense, unlike prices
    return {"num_labels": count} if are_ids and count > known_classes > 1 else {}


def find_dataset_classes(rows: Any, columns: Sequence[str]) -> list[str]:
    """Return the names of a dataset's class ids: torchvision's `classes`, or those of a `datasets.ClassLabel`."""
    while isinstance(rows, Subset):
        rows = rows.dataset
    features = getattr(rows, "features", None)
    label = next((features[name] for name in columns if isinstance(features, Mapping) and name in features), None)
    return [*map(str, getattr(getattr(label, "feature", label), "names", None) or Targets.from_dataset(rows).classes)]


@torch.no_grad()
def align_head(model: Any, known: Sequence[str], *, numbered: bool) -> None:
    """Order the rows of a checkpoint's head like the model's classes. With `numbered`, forget its class names."""
    config, parameters = model.config, dict(model.named_parameters())
    if numbered:
        config.id2label = {index: f"LABEL_{index}" for index in range(config.num_labels)}
        config.label2id = {name: index for index, name in config.id2label.items()}
    if order := find_order(known, names := list_label_names(config.id2label)):
        if not (head := find_head({name: value.shape for name, value in parameters.items()}, len(order))):
            raise ValueError(
                f"the checkpoint has the classes {known}, but the task has {names}; use the checkpoint's order"
            )
        for name in head:
            parameters[name].copy_(parameters[name][order])


def require_distinct(names: set[Any]) -> None:
    """Reject class names that differ only in case, surrounding spaces or Unicode form."""
    spellings: dict[str, str] = {}
    for name in sorted(map(str, names)):
        if (other := spellings.setdefault(normalize("NFKC", name).casefold().strip(), name)) != name:
            raise ValueError(
                f"the labels {other!a} and {name!a} differ only in case, spaces or Unicode form; spell them alike or, "
                "to keep both, list all class names as `classes` in the task"
            )


def align_word_labels(labels: Any, word_ids: Sequence[int | None], words: int) -> list[int]:
    """Give each word's label to its first token. Other tokens are ignored by the loss."""
    if not isinstance(labels, list) or len(labels) != words:
        raise ValueError(f"a row has {words} words, but its labels are {labels}; give one label per word")
    previous = [None, *word_ids]
    return [IGNORE_INDEX if word in (None, previous[i]) else labels[word or 0] for i, word in enumerate(word_ids)]


def renumber(labels: Tensor, names: Sequence[str], id2label: Mapping[int, str]) -> Tensor:
    """Convert class ids or multi-hot rows from the order of `names` to the model's, which the spec may have set."""
    ids = {name: index for index, name in id2label.items()}
    if list(ids.items()) == [(name, index) for index, name in enumerate(names)] or not ids.keys() >= set(names):
        return labels
    mapping = torch.tensor([ids[name] for name in names], device=labels.device)
    if labels.is_floating_point():
        return labels.new_zeros(len(labels), len(ids)).index_copy(1, mapping, labels)
    return torch.where(labels == IGNORE_INDEX, labels, mapping[labels.clamp(min=0)])


def get_class_id(label: Any, class_ids: Mapping[str, int], *, numbers_are_names: bool) -> Any:
    """Return the id of a class name. Other labels are returned as numbers."""
    is_name = isinstance(label, str) or (numbers_are_names and isinstance(label, int) and label != IGNORE_INDEX)
    if not is_name:
        return int(label) if isinstance(label, bool) else label
    if (name := label if isinstance(label, str) else str(int(label))) not in class_ids:
        hint = (
            ". All class names are numbers, so an integer label is read as a name, not as an index into `classes`. To "
            "use indices, give the classes non-numeric names"
        )
        fix = "" if isinstance(label, str) else hint
        raise ValueError(
            f"the label {label!r} is not among the classes {list(class_ids)}; list all class names as `classes` in "
            f"the task{fix}"
        )
    return class_ids[name]


def require_class_ids(labels: Tensor, count: int) -> None:
    """Reject integer labels that are neither ids of `count` classes nor ignored."""
    try:
        bad = labels[(labels != IGNORE_INDEX) & ((labels < 0) | (labels >= count))].tolist()
    except RuntimeError:  # vmap does not expose values
        return
    if bad:
        raise ValueError(
            f"a row has the label {bad[0]}, but the model's class ids are 0 to {count - 1}; list all label values as "
            "`classes` in the task, as in classes = (-1, 1), or remove the row if it is unlabeled"
        )


def strip_left_padding(row: Mapping[str, Any], kept: Sequence[str]) -> Mapping[str, Any]:
    """Remove a tokenized row's leading padding from its columns with one value per token, except those in `kept`."""
    mask = to_python(row.get("attention_mask"))
    if not mask or mask[0] or 1 not in mask:
        return row
    values = {name: to_python(value) for name, value in row.items() if name not in kept and "decoder" not in name}
    per_token = {name: value for name, value in values.items() if isinstance(value, list) and len(value) == len(mask)}
    return {**row, **{name: value[mask.index(1) :] for name, value in per_token.items()}}


def to_python(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else value
