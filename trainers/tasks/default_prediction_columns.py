"""The default columns of `Task.predict`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.data import Subset

from ripieno.trainers.errors import MetricsInvalid
from ripieno.trainers.standalone_predictor import (
    INDEPENDENT_LOGITS,
    LOG_PROBABILITIES,
    LOGITS,
    PROBABILITIES,
    UNKNOWN_OUTPUTS,
    VALUES,
    choose_classes,
    compute_probabilities,
    restore_targets,
)
from ripieno.trainers.tasks.metrics import INTEGER_DTYPES
from ripieno.trainers.tasks.model_outputs import get_logits


class Targets(NamedTuple):
    """Metadata of the targets of a dataset.

    Attributes:
        classes: The class names by index, if it has any.
        placeholder: The value that stands in for every target, if the dataset has no labels.
        outputs: The class names of the model's outputs, if its description has them.
        from_files: The samples come from `predict.files`.
        kind: What the model returns; see `find_output_kind`.
        inverse: The steps that take outputs or class indices to the targets' own units, if they differ.
        has_quantiles: The outputs are quantiles, so integer targets are no classes.
    """

    classes: Sequence[Any] = ()
    placeholder: Tensor | None = None
    outputs: Sequence[Any] = ()
    from_files: bool = False
    kind: str = ""
    inverse: Sequence[Any] = ()
    has_quantiles: bool = False

    @classmethod
    def from_dataset(cls, dataset: object) -> Targets:
        """Read them from an `ArrowData`, or the `classes` of a dataset like torchvision's."""
        while isinstance(dataset, Subset):
            dataset = dataset.dataset
        classes = getattr(dataset, "classes", getattr(dataset, "_classes", ()))
        placeholder = getattr(dataset, "_placeholder", None)
        return cls(classes if isinstance(classes, list | tuple) else (), placeholder)

    def hide_placeholders(self, batch: Any) -> Any:
        """Replace stand-in targets by None, so that nothing is computed from them."""
        if self.placeholder is None:
            return batch
        if not isinstance(batch, tuple | list):
            raise MetricsInvalid(
                "Task.collate or the dataset's transform",
                f"a {type(batch).__name__}, but predicting on files without labels needs (inputs, targets). Return "
                "that pair, or define Task.load_files",
            )
        return (*batch[:-1], None)


@contextmanager
def prediction_mode(task: Any, targets: Targets) -> Iterator[None]:
    """Tell the task that its batches are for `Task.predict`."""
    task._predicted_targets = targets
    try:
        yield
    finally:
        task._predicted_targets = None


def make_default_columns(outputs: Any, targets: Any, known: Targets, *, classifies: bool) -> dict[str, Any]:
    """Return the columns for a model's outputs. `classifies` decides if no targets show what the outputs are."""
    if known.inverse and not isinstance(outputs, Tensor):
        raise MetricsInvalid(
            "The model",
            f"a {type(outputs).__name__}, so the transform of the targets cannot be undone. Return one tensor, or "
            "define Task.predict",
        )
    if isinstance(outputs, Mapping):
        return {name: value for name, value in outputs.items() if isinstance(value, Tensor) and value.dim()}
    if isinstance(outputs, tuple):
        names = getattr(outputs, "_fields", None) or [f"output_{number}" for number in range(len(outputs))]
        return {name: value for name, value in zip(names, outputs, strict=True) if value is not None}
    if not isinstance(outputs, Tensor):
        return {"prediction": outputs}
    targets = targets if isinstance(targets, Tensor) and targets.shape[:1] == outputs.shape[:1] else None
    if (example := known.placeholder if targets is None else targets) is not None:
        classifies = example.dtype in INTEGER_DTYPES and example.dim() == 1 and not known.has_quantiles
    if classifies and outputs.dim() == 2 and outputs.shape[1] > 1:
        if known.inverse:
            names = restore_targets(known.inverse, torch.arange(outputs.shape[1])).tolist()
            return make_class_columns(outputs, targets, names, known.kind)
        if len(known.outputs) != outputs.shape[1] or [*map(str, known.outputs)] == [*map(str, known.classes)]:
            return make_class_columns(outputs, targets, known.classes, known.kind)
        if targets is not None and known.classes:
            ids = {str(name): index for index, name in enumerate(known.outputs)}
            renumbered = {index: ids.get(str(name), -1) for index, name in enumerate(known.classes)}
            targets = torch.tensor([renumbered.get(index, -1) for index in targets.tolist()])
        return make_class_columns(outputs, targets, known.outputs, known.kind)
    if known.inverse:
        return make_value_columns(restore_targets(known.inverse, outputs), targets)
    columns = make_value_columns(outputs, targets)
    has_classes = known.kind in (LOGITS, LOG_PROBABILITIES, PROBABILITIES) and outputs.dim() == 2
    if known.kind == INDEPENDENT_LOGITS or (has_classes and outputs.shape[1] > 1):
        probabilities = compute_probabilities(outputs.float(), known.kind)
        columns["probabilities"] = make_value_columns(probabilities, None)["prediction"]
    return columns


def make_columns_with_logits(outputs: Any, targets: Any, known: Targets, *, classifies: bool) -> dict[str, Any]:
    """Return the default columns, plus the class columns of the outputs' `logits` whose names are still free."""
    logits = get_logits(outputs)
    if logits is outputs or not isinstance(logits, Tensor):
        return make_default_columns(outputs, targets, known, classifies=classifies)
    columns = make_default_columns(outputs, targets, known._replace(inverse=()), classifies=classifies)
    added = make_default_columns(logits, targets, known, classifies=classifies)
    if not isinstance(outputs, Mapping | tuple):  # any other object is no column
        return added
    if "confidence" not in added and not known.inverse:
        return columns
    return columns | {name: column for name, column in added.items() if name not in columns}


def make_value_columns(outputs: Tensor, targets: Tensor | None) -> dict[str, Any]:
    """Return `prediction` and `target`, as plain numbers if a sample has only one."""
    columns = {"prediction": outputs, "target": targets}
    return {name: t[:, 0] if t.shape[1:] == (1,) else t for name, t in columns.items() if t is not None}


def make_class_columns(
    scores: Tensor, targets: Tensor | None, classes: Sequence[Any], kind: str = LOGITS
) -> dict[str, Any]:
    """Return `prediction`, `confidence` and `probabilities` for scores [B, classes], plus `target` and `loss`.

    Scores that give no probabilities are returned as `outputs`, with only `prediction` and `target`. A row with NaN
    gets no class. A target that is no class index, such as -1 or -100, gives nulls.
    """
    scores = scores.cpu().to(torch.promote_types(scores.dtype, torch.float32))
    names = classes if len(classes) == scores.shape[1] else range(scores.shape[1])
    indices = [] if targets is None else [index if 0 <= index < len(names) else None for index in targets.tolist()]
    labels = {} if targets is None else {"target": [None if index is None else names[index] for index in indices]}
    if kind in (VALUES, UNKNOWN_OUTPUTS):
        return {"prediction": choose_classes(scores, names), "outputs": scores, **labels}
    probabilities = compute_probabilities(scores, kind)
    columns: dict[str, Any] = {
        "prediction": choose_classes(scores.masked_fill(probabilities.isnan(), torch.nan), names),
        "confidence": probabilities.amax(1),
        "probabilities": probabilities,
        **labels,
    }
    if targets is not None:
        logs = probabilities.log() if kind in (PROBABILITIES, INDEPENDENT_LOGITS) else scores.log_softmax(1)
        losses = logs.gather(1, torch.tensor([[index or 0] for index in indices]))[:, 0].neg().tolist()
        columns["loss"] = [None if index is None else loss for index, loss in zip(indices, losses, strict=True)]
    return columns
