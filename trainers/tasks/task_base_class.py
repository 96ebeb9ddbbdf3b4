"""The Task class, which users subclass to define a model, data, loss and metrics."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, default_collate

from ripieno._shared.warning_kinds import WarningText, log_declared
from ripieno.trainers.model_execution_options import ComputeOptions
from ripieno.trainers.model_interface import ModelInterface
from ripieno.trainers.standalone_predictor import LOGITS, VALUES
from ripieno.trainers.tasks.after_step_context import CLIENT_ARGUMENTS, HOOK_ARGUMENTS, Step, has_hook_signature
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.default_prediction_columns import Targets, make_columns_with_logits
from ripieno.trainers.tasks.example_model_inputs import Call, record_call, record_inference_call, record_prediction_call
from ripieno.trainers.tasks.metrics import (
    MetricValue,
    Weighted,
    compute_coverage,
    compute_cross_entropy,
    compute_pinball_loss,
    count_cross_entropy_targets,
    count_tokens,
    read_metrics,
    simplify_mean,
    start_accuracy,
)
from ripieno.trainers.tasks.model_outputs import get_class_scores
from ripieno.trainers.tasks.output_kinds import find_output_kind

if TYPE_CHECKING:
    from ripieno.trainers.tasks.configured_optimizer import Configured, Length
    from ripieno.trainers.tasks.previous_stage_outputs import Previous


class Task(ABC):
    """A model with its data, loss and metrics.

    Each process creates its own instance, with the spec's `task_args` as the keyword arguments of `__init__`. All
    methods must be reproducible given the seeded global RNGs.

    A batch is the result of `collate`, moved to the model's device. For samples (inputs, target) it is the pair of
    inputs [B, …] and targets [B].

    Example:
        Save this class as `task.py`. A spec then names it as `task: task:Digits`.

        ```python
        from torch import nn
        from ripieno import Split, Task
        from ripieno.data import digits

        class Digits(Task):
            def model(self, width: int = 64):
                return nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))

            def data(self, split: Split):
                return digits(split)
        ```
    """

    quantiles: Sequence[float] = ()
    """Increasing levels in (0, 1) for quantile regression. The model's outputs are then [B, levels]."""

    output_kind: str | None = None
    """What the model returns, for `predict`, serving, ensembles and distillation: "logits", "log_probabilities",
    "probabilities", "independent_logits" or "values". By default it is found out from `loss`."""

    previous: Previous | None = None
    """The model and table of the previous stage, if the spec's `previous` provides them. Not for use in `model`."""

    _predicted_targets: Targets | None = None  # set while batches are loaded for `predict`
    _trained = ModelInterface()  # set by `_restore`
    _compute = ComputeOptions()  # set from the spec by `load_task`

    def __init_subclass__(cls, **arguments: Any) -> None:
        """Keep the empty hooks from hiding attributes of the same names in a base class that is listed after Task."""
        super().__init_subclass__(**arguments)
        for name in (*HOOK_ARGUMENTS, *CLIENT_ARGUMENTS):
            owners = [base for base in cls.__mro__ if name in vars(base)]
            if owners[0] is Task and len(owners) > 1:
                setattr(cls, name, vars(owners[1])[name])

    @staticmethod
    def from_functions(**functions: Callable[..., Any]) -> type[Task]:
        """Build a task class from existing functions: `Mine = Task.from_functions(model=Net, data=load)`.

        Args:
            **functions: Implementations of the methods with these names, without `self`. `model` and `data` are
                required.

        Returns:
            A subclass of Task.

        Raises:
            TypeError: Task has no method with one of the names.
        """
        for name in functions:
            if not callable(getattr(Task, name, None)) or name.startswith("_"):
                raise TypeError(f"Task has no method {name!r}")
        return type("FromFunctions", (Task,), {name: staticmethod(function) for name, function in functions.items()})

    @abstractmethod
    def model(self, *args: Any, **arguments: Any) -> nn.Module:
        """Build a new model. Torch's global RNG is seeded before the call.

        Args:
            *args: Not passed. Declare named arguments with defaults instead.
            **arguments: The values under `model:` in the spec.

        Returns:
            The model. All trainable parameters must have the same floating-point dtype.
        """

    @abstractmethod
    def data(self, split: Split) -> Dataset[Any]:
        """Load a dataset. Called once per instance and split.

        Args:
            split: The split to load.

        Returns:
            A map-style dataset (`len` and indexing) that is the same on every machine.
        """

    def start(self, model: nn.Module, given: dict[str, Tensor]) -> Mapping[str, Tensor]:
        """Select the pretrained tensors to load into the model.

        By default all tensors are loaded unchanged, and none may be missing.

        Args:
            model: Newly initialized model.
            given: State dict of the checkpoint named by the spec's `start`. May be modified.

        Returns:
            Tensors keyed by the model's names. Omitted ones keep their initial values.
        """
        return given

    def initialise(self, model: nn.Module, batches: Iterator[Any]) -> None:  # noqa: B027
        """Initialize weights from data. Called once, after `start` and before training, with gradients disabled.

        Args:
            model: The model, in train mode. Change its trainable parameters and buffers in place.
            batches: The batches of one training epoch. In a federation they are the server's validation data.
        """

    def after_step(self, model: nn.Module, step: Step) -> Mapping[str, float | Tensor] | None:
        """Adjust the model after each optimizer step. Called with gradients disabled.

        Keep state in `step.memory` or in buffers, not in `self`: the next call may be in another process.

        Args:
            model: The model with the new weights, and the step's gradient in `.grad`. Change its trainable parameters
                and buffers in place.
            step: The step's number, the hook's memory and the optimizer's state.

        Returns:
            Numbers to log as `hook/<name>`, or None.
        """
        return None

    def collate(self, samples: list[Any]) -> Any:
        """Build a batch, like a DataLoader's `collate_fn`. Override it to pad samples of different lengths.

        Args:
            samples: Items of the dataset. Must not be modified.

        Returns:
            The batch. The default is torch's `default_collate`.
        """
        return default_collate(samples)

    def order(self, data: Dataset[Any], samples: Tensor) -> Tensor:
        """Return the sample order of one training epoch, like a sampler. The global RNGs are seeded per epoch.

        The default shuffles the samples, using the dataset's `shuffled(samples)` method if it has one.

        Args:
            data: The dataset returned by `data`.
            samples: Indices into it, int64 [N]: all of them, or those of one federated client.

        Returns:
            N indices taken from `samples`, possibly with repeats. Batches are consecutive slices of them.
        """
        if hasattr(data, "shuffled"):
            shuffled: Tensor = data.shuffled(samples)
            return shuffled
        return samples[torch.randperm(len(samples))]

    def sample_costs(self, data: Dataset[Any]) -> Sequence[float] | Tensor | None:
        """Return the time that each sample takes, in any unit, such as its length.

        `train.balance` uses it. So does the grouping of samples by length, for which it should count their tokens.

        Args:
            data: A split, as returned by `data`, or the samples to predict.

        Returns:
            One number for each sample, the same on every worker. The default, None, means that all cost the same.
        """
        return None

    def loss(self, model: nn.Module, batch: Any) -> Tensor | Weighted:
        """Compute the training loss. The default is cross entropy, or the pinball loss if `quantiles` is set.

        For the default, the model returns a tensor, or an object or mapping with `logits`, as in transformers.

        Args:
            model: The model.
            batch: A batch from `collate`.

        Returns:
            The scalar mean over the batch's samples. For a mean over something else, such as unpadded tokens, return
            `Weighted(mean, tokens)` so that batches are weighted correctly.
        """
        inputs, targets = batch
        outputs = get_class_scores(model(inputs))
        return (
            compute_pinball_loss(outputs, targets, self.quantiles)
            if self.quantiles
            else compute_cross_entropy(outputs, targets)
        )

    def metrics(self, model: nn.Module, batch: Any) -> Mapping[str, MetricValue]:
        """Compute the evaluation metrics of one batch.

        The default reports `loss`. It adds `accuracy` in [0, 1] for class scores [B, classes, …] with integer targets
        [B, …], or `coverage` (the fraction of targets between the outer quantiles) if `quantiles` is set.

        Args:
            model: The model, in eval mode with gradients disabled.
            batch: A batch from `collate`.

        Returns:
            Metrics by name. A number is a mean over the samples and a `Weighted` is a mean with its own weight; both
            are averaged exactly over the split. A `Total` or an `Each` is passed to `summary`.
        """
        is_cross_entropy = type(self).loss is Task.loss and not self.quantiles
        loss: Tensor | Weighted
        if is_cross_entropy:
            inputs, targets = batch
            outputs = get_class_scores(model(inputs))
            loss = Weighted(compute_cross_entropy(outputs, targets), count_cross_entropy_targets(targets, len(targets)))
        else:
            loss = self.loss(model, batch)
            outputs, targets = _predict_pair(model, batch)
        metrics: dict[str, Any] = {"loss": loss}
        if self.quantiles and outputs is not None:
            metrics["coverage"] = compute_coverage(outputs, targets, self.quantiles)
        elif (accuracy := start_accuracy(outputs, targets)) is not None:
            metrics = {"accuracy": accuracy, **metrics}

        # All kernels are queued before the first number is read, so a batch waits for the device once.
        metrics = dict(read_metrics(metrics))
        for name, metric in metrics.items():
            if isinstance(metric, Tensor):
                metrics[name] = metric.item()
            elif name == "accuracy" or is_cross_entropy:
                metrics[name] = simplify_mean(metric, len(targets))
        return metrics

    def select_batch_targets(self, batch: Any) -> Any:
        """Return the targets of a batch, for ensembles, `merge.negative_flips` and the default `predict`.

        Define it if a batch is not a tuple that ends with its targets. The model's inputs are then those that `loss`
        passes, or `metrics` if the task defines it.

        Args:
            batch: A batch from `collate`.

        Returns:
            Class indices, int64 [B], or floats [B, …], or None if the batch has none. The default is the last element
            of a tuple or list.
        """
        return batch[-1] if isinstance(batch, tuple | list) and len(batch) > 1 else None

    def tokens(self, batch: Any) -> int:
        """Count the tokens in a batch, for throughput metrics.

        Args:
            batch: A batch from `collate`.

        Returns:
            The count, or 0 if the batch is not text. The default counts the integers [B, T] in `input_ids` or in the
            batch's first element, except those excluded by `attention_mask`.
        """
        return count_tokens(batch)

    def summary(self, figures: Mapping[str, Any]) -> Mapping[str, float]:
        """Compute metrics that need the whole split, such as AUC or macro F1.

        Args:
            figures: The accumulated results of `metrics` by name: means as floats, each `Total` as a CPU tensor, and
                each `Each` as a CPU tensor of all rows in sample order.

        Returns:
            Additional metrics by name.
        """
        return {}

    def predict(self, model: nn.Module, batch: Any) -> Mapping[str, Any]:
        """Compute the columns that the verb `predict` writes for one batch.

        For class scores, the default returns `prediction`, `confidence` and `probabilities`, and with labels `target`
        and the cross-entropy `loss`. For other outputs it returns `prediction` and `target`. It calls the model as
        `metrics` does.

        Args:
            model: The model, in eval mode with gradients disabled.
            batch: A batch from `collate`. Its targets are None if the files have no labels.

        Returns:
            By column name, a tensor [B, …], an array or a list with one value per sample.
        """
        if self._has_custom_targets:
            call = self._record_inputs(model, batch)
        else:
            call = record_inference_call(self, self._expose_calls(model), batch)
        outputs = model(*call.args, **call.kwargs)
        targets = self.select_batch_targets(batch)
        classifies = type(self).loss is Task.loss and not self.quantiles
        kind = find_output_kind(self, model, batch, outputs)
        known = (self._predicted_targets or Targets())._replace(kind=kind, has_quantiles=bool(self.quantiles))
        return make_columns_with_logits(outputs, targets, known, classifies=classifies)

    def load_files(self, files: Sequence[Path]) -> Dataset[Any] | None:
        """Load new files for the verb `predict`.

        Args:
            files: The paths in `predict.files`.

        Returns:
            A map-style dataset whose samples `collate` accepts. The default, None, reads the input columns for a
            `HuggingFaceTask`, and otherwise the columns of the `ArrowData` that `data` returns for the test split.
        """
        return None

    def fit_client(self, model: nn.Module, data: Dataset[Any]) -> tuple[Mapping[str, Tensor], int, Mapping[str, Any]]:
        """Train one federated client for one round. Define this to replace Ripieno's local training.

        The global RNGs are seeded by the client and the round, or on a real site by the operating system.
        `get_federated_client` gives the client's ID, round and state.

        Args:
            model: The model with the global weights. It may be trained in place.
            data: The client's share of the training split, which is empty if clients load their own data.

        Returns:
            The trained state dict, the number of samples that weights it, and metrics by name.
        """
        raise NotImplementedError

    def evaluate_client(self, model: nn.Module, data: Dataset[Any]) -> tuple[int, Mapping[str, Any]]:
        """Evaluate the global model on one client. With `fit_client`, define this to replace `metrics` on clients.

        Args:
            model: The model with the global weights, in train mode.
            data: The client's held-out samples, if the task has data.

        Returns:
            The number of samples, and metrics by name.
        """
        raise NotImplementedError

    def _overrides_hook(self, name: str) -> bool:
        """Return whether the task has its own method with a hook's name, whatever its arguments."""
        method = getattr(self, name)
        return callable(method) and getattr(method, "__func__", None) is not getattr(Task, name)

    def _defines_hook(self, name: str) -> bool:
        """Return whether the task has its own hook, which can be called."""
        return self._overrides_hook(name) and has_hook_signature(getattr(self, name), name)

    _defines_client_method = _defines_hook

    @property
    def _has_custom_loss(self) -> bool:
        """False if the loss of class scores is their plain cross entropy."""
        return type(self).loss is not Task.loss

    @property
    def _has_custom_metrics(self) -> bool:
        return type(self).metrics is not Task.metrics

    @property
    def _has_custom_order(self) -> bool:
        return type(self).order is not Task.order

    @property
    def _keeps_order(self) -> bool:
        """True if another library's loader does not shuffle. DP-SGD may still draw its own batches."""
        return False

    @property
    def _has_custom_targets(self) -> bool:
        return type(self).select_batch_targets is not Task.select_batch_targets

    @property
    def _has_custom_collate(self) -> bool:
        return type(self).collate is not Task.collate

    def _configure_optimizers(self, model: nn.Module, length: Length) -> Configured | None:
        """Return a new optimizer and scheduler, if another library's model defines them. Raises OptimizerInvalid."""
        return None

    def _imply_output_kind(self, model: nn.Module) -> str:
        """Return what the model returns, if that follows from a loss of Ripieno or of a library; else ""."""
        if self.quantiles:
            return VALUES
        return "" if self._has_custom_loss else LOGITS

    def _expose_calls(self, model: nn.Module) -> nn.Module:
        """Return a module for `loss` and `metrics` whose hooks see all their calls of the model."""
        return model

    def _record_inputs(self, model: nn.Module, batch: Any) -> Call:
        """Return the call whose outputs are evaluated. Raises CallUnknown."""
        if self._has_custom_targets:
            return record_call(self, self._expose_calls(model), batch, by_metrics=self._has_custom_metrics)
        return record_prediction_call(self, self._expose_calls(model), batch)

    def _compute_outputs(self, model: nn.Module, batch: Any) -> Any:
        """Return the model's outputs that are compared with `_align_targets`. Raises CallUnknown."""
        call = self._record_inputs(model, batch)
        return model(*call.args, **call.kwargs)

    def _align_targets(self, model: nn.Module, batch: Any) -> Any:
        """Return a batch's targets, with the classes numbered like this model's outputs."""
        return self.select_batch_targets(batch)

    def _restore(self, labels: dict[str, Any] | None, interface: ModelInterface) -> None:
        """Follow a trained model's description, whatever the data are now. Adapters to other libraries extend it."""
        self._trained = interface

    def _warn_of_differences(self, model: nn.Module) -> None:  # noqa: B027
        """Warn where training would surprise a user of another library. Called by the dry run, on a spare model."""

    def _read_class(self, row: Mapping[str, Any], by: str) -> Any:
        """Return, for a partition, a row's value in the column `by` or else its label. None if it has none."""
        if not by and self._has_custom_targets:
            targets = self.select_batch_targets(self.collate([row]))
            return None if targets is None else targets[0]
        return row.get(by) if by else row.get("label", row.get("labels"))

    def _warn_once(self, message: WarningText) -> None:
        if message not in (logged := vars(self).setdefault("_ripieno_warnings", set())):
            logged.add(message)
            log_declared(message)

    @property
    def _counts_lengths(self) -> bool:
        """True if `_count_length` finds each sample's cost."""
        return False

    def _count_length(self, batch: Any) -> int | None:
        """Return the tokens in a batch of one sample, or None if it has none."""
        return None

    def _bind_split(self, split: Split) -> Self:
        """Return the task whose `collate` and `metrics` handle this split. Adapters to other libraries override it."""
        return self


def _predict_pair(model: nn.Module, batch: Any) -> tuple[Any, Any]:
    """Return (outputs, targets) for an (inputs, targets) batch.

    Returns (None, None) for other batches, and if the class dimension may be the last one, as in language models.
    """
    if not (isinstance(batch, tuple | list) and len(batch) == 2):
        return None, None
    inputs, targets = batch
    try:
        outputs = model(inputs)
    except TypeError:  # the model takes further arguments, which a custom loss passes
        return None, None
    shapes = [getattr(part, "shape", ()) for part in (outputs, targets)]
    return (None, None) if len(shapes[0]) > 2 and shapes[0][:-1] == shapes[1] else (outputs, targets)
