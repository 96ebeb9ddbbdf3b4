"""The model as compression methods see it: its tensors, and passes over calibration data."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.utils._pytree import tree_leaves

from ripieno.trainers.errors import suggest_name
from ripieno.trainers.model_compression.method_interface import CompressionInvalid
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.models.layer_input_gram_matrices import find_linear_layers, record_input_grams
from ripieno.trainers.models.recurrent_layers import allow_eval_gradients
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import compute_loss
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.factorized_tensor import FactoredTensor
from ripieno.trainers.weights.quantized_parameters import is_quantized


def select_parameters(module: nn.Module, layers: Sequence[str], skip: Sequence[str]) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the floating-point parameters that match `layers` and not `skip`, by their first name.

    Raises:
        CompressionInvalid: A pattern matches no parameter, or a pattern of `layers` matches no matrix.
    """
    named = dict(module.named_parameters(remove_duplicate=False))
    usable = {id(p) for p in named.values() if p.is_floating_point() and p.numel() and not is_quantized(p)}
    matrices = {id(p) for p in named.values() if p.dim() >= 2} & usable
    matched: dict[str, set[int]] = {"layers": set(), "skip": set()}
    for key, patterns in (("layers", layers), ("skip", skip)):
        for pattern in patterns:
            names = [name for name in named if fnmatchcase(name, pattern)]
            if not names:
                hint = suggest_name(pattern, named)
                raise CompressionInvalid(f"the pattern {pattern!r} in compress.{key} matches no parameter{hint}")
            if key == "layers" and not any(id(named[name]) in matrices for name in names):
                raise CompressionInvalid(
                    f"the pattern {pattern!r} in compress.layers matches no unquantized weight matrix. Its first match "
                    f"is {names[0]} of shape {list(named[names[0]].shape)}. Remove or widen the pattern"
                )
            matched[key].update(id(named[name]) for name in names)
    selected = (matched["layers"] - matched["skip"]) & usable
    if not selected & matrices:
        raise CompressionInvalid(
            "compress.skip matches every weight matrix in compress.layers, so none is left; skip fewer"
        )
    return {name: tuple(p.shape) for name, p in module.named_parameters() if id(p) in selected}


class _TaskLoss(nn.Module):
    """The task's loss as a module, so that `functional_call` covers whichever submodules the task calls."""

    def __init__(self, model: nn.Module, context: Context) -> None:
        super().__init__()
        self.model, self._task = model, context.task

    def forward(self, batch: Any) -> Tensor:
        return compute_loss(self._task, self.model, batch).mean


class CompressibleModel:
    """A model that is being compressed. Ripieno creates it and passes it to each compression method.

    Attributes:
        tensors: Every parameter and buffer by name, tied ones once. A method replaces entries.
        parameters: The names of the parameters that the spec selects.
        matrices: Those with at least two dimensions. Dimension 0 indexes the rows.
        entropy_coded: Whether the file will use the entropy coder.
        device: The device of forward and backward passes. `tensors` stay on the CPU.
    """

    def __init__(
        self,
        model: FlatModel,
        weights: Tensors,
        selected: Mapping[str, tuple[int, ...]],
        samples: int,
        context: Context,
    ) -> None:
        model.load(weights)
        state = model.layout.to_untied_state(weights)
        self.tensors = {name: FactoredTensor.from_tensor(tensor.clone()) for name, tensor in state.items()}
        self.parameters = list(selected)
        self.matrices = [name for name, shape in selected.items() if len(shape) >= 2]
        self.entropy_coded, self.device = False, context.device
        self._loss, self._context, self._samples = _TaskLoss(model.module.eval(), context), context, samples
        first = dict(model.layout.names)
        self._first_names = {  # a submodule that is used twice must be listed once
            name: first[name]
            for prefix, layer in model.module.named_modules()
            for name, _ in layer.named_parameters(prefix, recurse=False, remove_duplicate=False)
            if first.get(name) in selected
        }
        self._dense: dict[str, tuple[FactoredTensor, Tensor]] = {}

    def iter_batches(self) -> Iterator[Any]:
        """Iterate over the calibration data.

        Returns:
            Batches of training data, on `device`.

        Raises:
            CompressionInvalid: The task has no training data.
        """
        if not self._context.samples(Split.TRAIN):
            raise CompressionInvalid(
                "the compression method calibrates on training data, but Task.data returned no training samples; "
                "return some, or use a method without calibration"
            )
        return (batch for _, batch in self._context.batches(Split.TRAIN, self._context.order(0)[: self._samples]))

    def compute_loss(self, batch: Any, replaced: Tensors | None = None) -> Tensor:
        """Compute `Task.loss` in evaluation mode with the current `tensors`.

        Args:
            batch: A batch from `iter_batches`.
            replaced: Values to use instead for some of `parameters`. Gradients flow to them.

        Returns:
            The mean loss.
        """
        values = {name: self._get_on_device(name) for name in self.parameters}
        values |= {name: value.to(values[name]) for name, value in (replaced or {}).items()}
        named = {f"model.{name}": values[first] for name, first in self._first_names.items()}
        with allow_eval_gradients(self._loss):
            loss: Tensor = functional_call(self._loss, named, (batch,), tie_weights=False)
        return loss

    def compute_outputs(self, batch: Any, replaced: Tensors | None = None) -> Tensor:
        """Compute what the model returns during `compute_loss`.

        Args:
            batch: A batch from `iter_batches`.
            replaced: As for `compute_loss`.

        Returns:
            All floating-point outputs as one flat tensor, or the loss if the task calls only submodules.
        """
        outputs: list[Any] = []
        with self._loss.model.register_forward_hook(lambda _, inputs, output: outputs.extend(tree_leaves(output))):
            loss = self.compute_loss(batch, replaced)
        found = [t for t in outputs if isinstance(t, Tensor) and t.is_floating_point() and t.dim()]
        return torch.cat([output.float().reshape(-1) for output in found or [loss]])

    def compute_input_grams(self) -> Tensors:
        """Compute XᵀX of the inputs X of each matrix on the calibration data.

        Returns:
            float32 [columns, columns] on the CPU, by name, for the `Linear` and ungrouped `Conv2d` layers that ran.
        """
        layers = {name: layer for name, layer in find_linear_layers(self._loss.model).items() if name in self.matrices}
        with torch.no_grad(), record_input_grams(layers) as grams:
            for batch in self.iter_batches():
                self.compute_loss(batch)
        return grams

    def _get_on_device(self, name: str) -> Tensor:
        tensor = self.tensors[name]
        if name not in self._dense or self._dense[name][0] is not tensor:
            self._dense[name] = tensor, tensor.to_dense().to(self.device)
        return self._dense[name][1]
