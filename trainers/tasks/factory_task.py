"""The task of `ripieno.merge`: a model factory and datasets that a script has pickled."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.utils.data import Dataset, TensorDataset

from ripieno._shared.pickled_code import load_pickle
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.metrics import MetricValue, compute_accuracy, compute_cross_entropy
from ripieno.trainers.tasks.model_outputs import get_class_scores
from ripieno.trainers.tasks.task_base_class import Task


class TaskFunctions(NamedTuple):
    """A script's functions.

    Attributes:
        originals: The Python value of each of the factory's arguments, under `identify_argument` of its JSON form.
        loss, metrics: Functions of a batch's outputs and targets.
    """

    factory: Callable[..., nn.Module]
    originals: Mapping[str, Any]
    collate: Callable[[list[Any]], Any]
    loss: Callable[[Any, Any], Tensor] | None
    metrics: Mapping[str, Callable[[Any, Any], Any]]


class FactoryTask(Task):
    """A task whose batches are one or more inputs followed by the targets.

    Attributes:
        data_folder: Holds SPLIT.pkl for each of `splits`. The other splits are empty.
    """

    functions: TaskFunctions
    data_folder: Path
    splits: tuple[str, ...]

    def model(self, **arguments: Any) -> nn.Module:
        originals = self.functions.originals
        decoded = {name: originals.get(identify_argument(name, value), value) for name, value in arguments.items()}
        # The copy keeps an ensemble's members from sharing a module that is among their arguments.
        return self.functions.factory(**deepcopy(decoded))

    def data(self, split: Split) -> Dataset[Any]:
        if split not in self.splits:
            return TensorDataset(torch.empty(0))
        dataset: Dataset[Any] = load_pickle((self.data_folder / f"{split}.pkl").read_bytes())
        return dataset

    def collate(self, samples: list[Any]) -> Any:
        return self.functions.collate(samples)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return self._compute_loss(*_call_model(model, batch))

    def metrics(self, model: nn.Module, batch: Any) -> Mapping[str, MetricValue]:
        outputs, targets = _call_model(model, batch)
        metrics: dict[str, MetricValue] = {"loss": float(self._compute_loss(outputs, targets))}
        if (accuracy := compute_accuracy(outputs, targets)) is not None:
            metrics["accuracy"] = accuracy
        return metrics | {name: function(outputs, targets) for name, function in self.functions.metrics.items()}

    def _compute_loss(self, outputs: Any, targets: Tensor) -> Tensor:
        if isinstance(self.functions.loss, nn.Module):  # it may hold class weights
            self.functions.loss.to(targets.device)
        if self.functions.loss is not None:
            return self.functions.loss(outputs, targets)
        if targets.is_floating_point():
            return mse_loss(outputs, targets)
        return compute_cross_entropy(outputs, targets)


def identify_argument(name: str, value: Any) -> str:
    """Return a key for an argument in JSON form. Model files do not keep the order of a dict."""
    return json.dumps([name, value], sort_keys=True)


def _call_model(model: nn.Module, batch: Any) -> tuple[Any, Any]:
    """Return a batch's outputs and targets. A regression's outputs get the shape of its targets."""
    if not isinstance(batch, tuple | list) or len(batch) < 2 or not isinstance(batch[-1], Tensor):
        raise TypeError(
            f"a batch is a {type(batch).__name__}, but ripieno.merge needs (inputs, targets). Pass a DataLoader whose "
            "collate_fn returns that pair"
        )
    *inputs, targets = batch
    outputs = get_class_scores(model(*inputs))
    if (
        targets.is_floating_point()
        and isinstance(outputs, Tensor)
        and outputs.squeeze().shape == targets.squeeze().shape
    ):
        outputs = outputs.reshape(targets.shape)
    return outputs, targets
