"""The training batches of a simulated malicious client, in which the order of the classes is reversed.

Source: Yin et al. 2018, arXiv:1803.01498, who replace each digit y by 9 - y.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from ripieno.trainers.data.batch_collation import map_batch
from ripieno.trainers.data.class_labels import read_classes, read_labels
from ripieno.trainers.determinism import prefer_deterministic_kernels
from ripieno.trainers.errors import LabelsMissing
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import run_batch_backward
from ripieno.trainers.training.worker_context import Context

COMPARED_SAMPLES = 30


def flip_labels(context: Context, batch: Any) -> Any:
    """Return a batch with each label y replaced by lowest + highest - y. Negative labels mark unlabeled samples."""
    lowest, highest = context.class_range.get(0, lambda: _find_class_range(_read_training_labels(context)))
    labels = _select_labels(context, batch)
    flipped = torch.where(labels < 0, labels, lowest + highest - labels).to(labels.dtype)
    return map_batch(batch, lambda part: flipped if part is labels else part)


def require_flippable(context: Context, arguments: Mapping[str, Any]) -> None:
    """Check that a batch has the dataset's labels, and that the gradient depends on them. Raises LabelsMissing.

    Cost: Two passes over two samples.
    """
    labels = _read_training_labels(context)
    ends = torch.stack([(labels == label).nonzero()[0, 0] for label in _find_class_range(labels)])
    indices = torch.cat([ends, torch.arange(min(COMPARED_SAMPLES, len(labels)))])
    if _select_labels(context, context.batch(Split.TRAIN, indices)).flatten().tolist() != labels[indices].tolist():
        raise LabelsMissing("the targets of a batch differ from the labels of the dataset")
    gradients = []
    with context.lend_new_model(arguments) as model:
        weights = model.weights()
        for is_flipped in (False, True):
            model.load(weights)
            model.module.zero_grad()
            with context.randomness(), prefer_deterministic_kernels():  # the gradients are compared bit for bit
                batch = context.batch(Split.TRAIN, ends)
                run_batch_backward(context.task, model.module, flip_labels(context, batch) if is_flipped else batch, 2)
            gradients.append([p.grad.clone() for p in model.trained.values() if p.grad is not None])
        model.load(weights)
    if all(map(torch.equal, *gradients)):
        raise LabelsMissing("flipping the targets of a batch does not change the gradient of Task.loss")


def _read_training_labels(context: Context) -> Tensor:
    train = context.dataset(Split.TRAIN)
    try:
        return read_labels(train, binary=True)
    except LabelsMissing:
        return read_classes(train, read_class=context.task._read_class)


def _find_class_range(labels: Tensor) -> tuple[int, int]:
    classes = labels[labels >= 0].unique()
    if len(classes) < 2:
        raise LabelsMissing("the training split has fewer than two classes")
    return int(classes[0]), int(classes[-1])


def _select_labels(context: Context, batch: Any) -> Tensor:
    labels = context.task.select_batch_targets(batch)
    if labels is None and isinstance(batch, Mapping):
        labels = batch.get("labels", batch.get("label"))
    if not isinstance(labels, Tensor):
        raise LabelsMissing("Task.select_batch_targets finds no tensor of labels in a batch")
    return labels
