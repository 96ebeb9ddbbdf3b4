"""The comparison of a batch's loss and gradient with those of its parts, without dropout and without side effects."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from math import inf, isclose, isfinite
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

KEPT_ELEMENTS = 2048  # of each gradient
MAX_COPIED_ELEMENTS = 1 << 24
DROP_RATES = ("dropout", "layerdrop", "drop_prob", "pdrop", "neftune_noise_alpha")
MEAN_REDUCTION = 1
CLASS_WEIGHTS = "the loss has class weights, and divides by their sum over the batch"
RANDOM = "the loss draws random numbers besides dropout, as mixup does, so it could not be checked"
LOSS_TOLERANCES = {False: 2e-5, True: 5e-3}  # by `is_coarse`
GRADIENT_TOLERANCE = 0.1
"""Even in 32 bits, a batch's shape changes the gradient of some pretrained models, such as Pythia, by a few percent."""


class Outcome(NamedTuple):
    """A batch's loss, and a sample of its gradient's elements; none if the gradient is not available."""

    loss: float
    gradient: Tensor


class DivisionOutcomes(NamedTuple):
    """The outcomes of a batch and of its parts.

    Attributes:
        is_coarse: Some of the arithmetic has fewer than 32 bits.
        obstacle: Why no weights can be trusted, whatever these few samples show.
    """

    whole: Outcome
    parts: Sequence[Outcome]
    is_coarse: bool
    obstacle: str = ""

    def measure_error(self, weights: Sequence[float]) -> float:
        """Return the distance of the parts' weighted sum from the whole, over the distance that rounding explains."""
        pairs = list(zip(weights, self.parts, strict=True))
        scale = max(abs(self.whole.loss), sum(abs(weight * part.loss) for weight, part in pairs))
        loss = sum(weight * part.loss for weight, part in pairs)
        error = abs(loss - self.whole.loss) / (scale or 1.0) / LOSS_TOLERANCES[self.is_coarse]
        if norm := float(self.whole.gradient.norm()):
            gradient = sum((weight * part.gradient for weight, part in pairs), -self.whole.gradient)
            error = max(error, float(gradient.norm()) / norm / GRADIENT_TOLERANCE)
        return error if isfinite(error) and isfinite(norm) and not self.obstacle else inf

    @property
    def is_conclusive(self) -> bool:
        """False if any weights would fit, because all losses are equal and there is no gradient."""
        return bool(self.whole.gradient.any()) or self.measure_error([1.0] + [0.0] * (len(self.parts) - 1)) > 1


def run_divisions(
    model: nn.Module,
    compute_loss: Callable[[Any], Tensor],
    batches: Sequence[Any],
    *,
    has_gradients: bool = True,
    owners: Sequence[object] = (),
) -> DivisionOutcomes:
    """Compute the loss of a batch and of its parts, in the model's current mode.

    Args:
        batches: The whole, and then the parts.
        has_gradients: False for a sharded model, whose backward pass would reduce and keep the gradients.
        owners: Objects besides the model whose attributes the loss may change, such as counters.
    """
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad and has_gradients]
    is_coarse = any(parameter.element_size() < 4 for parameter in model.parameters())

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def note_precision(module: nn.Module, inputs: object, output: object) -> None:
        nonlocal is_coarse
        if isinstance(output, Tensor) and output.is_floating_point():
            is_coarse |= output.element_size() < 4 or (output.is_cuda and _uses_tf32(module))

    def run(batch: Any, differentiated: Sequence[Tensor]) -> Outcome:
        with torch.set_grad_enabled(bool(differentiated)), _restore_attributes([*model.modules(), *owners]):
            loss = compute_loss(deepcopy(batch)).mean()
            return Outcome(float(loss.detach()), _sample_gradient(loss, differentiated))

    with ExitStack() as stack:
        stack.enter_context(_restore_generators(model))
        stack.enter_context(_restore_attributes(list(model.modules())))
        stack.enter_context(torch.compiler.set_stance("force_eager"))
        for module in model.modules():
            _remove_dropout(module)
            if not isinstance(module, torch.jit.ScriptModule):
                stack.enter_context(module.register_forward_hook(note_precision))
        with _ClassWeightWatch() as watch:  # type: ignore[no-untyped-call]
            first = run(batches[0], ()).loss
        whole, *parts = (run(batch, parameters) for batch in batches)
    is_random = isfinite(first) and not isclose(first, whole.loss, rel_tol=LOSS_TOLERANCES[is_coarse])
    return DivisionOutcomes(whole, parts, is_coarse, RANDOM if is_random else watch.obstacle)


class _ClassWeightWatch(TorchDispatchMode):
    """Finds a weighted mean of cross-entropies. A few samples would not show it if they had one class."""

    supports_higher_order_operators = True
    obstacle = ""

    def __torch_dispatch__(self, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        if func in (torch.ops.aten.nll_loss_forward.default, torch.ops.aten.nll_loss2d_forward.default):
            _, _, weights, reduction, _ = args
            if weights is not None and reduction == MEAN_REDUCTION:
                self.obstacle = CLASS_WEIGHTS
        return func(*args, **(kwargs or {}))


def _uses_tf32(module: nn.Module) -> bool:
    return isinstance(module, nn.Conv1d | nn.Conv2d | nn.Conv3d) or torch.backends.cuda.matmul.fp32_precision == "tf32"


def _sample_gradient(loss: Tensor, parameters: Sequence[Tensor]) -> Tensor:
    samples = [torch.zeros(0)]
    with suppress(RuntimeError):  # reentrant checkpointing does not work with `grad`
        for gradient in torch.autograd.grad(loss, parameters, materialize_grads=True) if parameters else ():
            stride = (gradient.numel() // KEPT_ELEMENTS) | 1
            samples.append(gradient.to_dense().flatten()[::stride].to("cpu", torch.float32, copy=True))
    return torch.cat(samples)


def _remove_dropout(module: nn.Module) -> None:
    if "dropout" in type(module).__name__.lower():
        module.training = False
    for name, value in list(vars(module).items()):
        if isinstance(value, float) and any(word in name for word in DROP_RATES):
            setattr(module, name, 0.0)


@contextmanager
def _restore_generators(model: nn.Module) -> Iterator[None]:
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    devices = {parameter.device for parameter in model.parameters() if parameter.is_cuda}
    try:
        with torch.random.fork_rng(devices=list(devices)):
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)


@contextmanager
def _restore_attributes(owners: Sequence[object]) -> Iterator[None]:
    """Undo changes to the objects' attributes, to the lists and dicts in them, and to their buffers."""
    with ExitStack() as undo:
        for owner in owners:
            _keep_content(vars(owner), undo, depth=4)
        yield


def _keep_content(value: Any, undo: ExitStack, depth: int) -> None:
    if type(value) is Tensor and value.is_leaf and not value.requires_grad:
        is_writable = value.layout == torch.strided and value.is_contiguous() and not value.is_inference()
        if is_writable and value.numel() <= MAX_COPIED_ELEMENTS:
            undo.callback(value.data.copy_, value.to("cpu", copy=True))
    elif isinstance(value, torch.Generator):
        undo.callback(value.set_state, value.get_state())
    elif isinstance(value, deque):
        undo.callback(value.extend, list(value))
        undo.callback(value.clear)
    elif isinstance(value, list) and depth:
        undo.callback(value.__setitem__, slice(None), list(value))
    elif isinstance(value, dict) and type(value).__module__ in ("builtins", "collections") and depth:
        kept = {key: item for key, item in value.items() if not isinstance(item, nn.Parameter)}
        if len(kept) == len(value):  # sharding swaps a module's parameters, which is its own business
            undo.callback(_replace_items, value, kept)
        for item in kept.values():
            _keep_content(item, undo, depth - 1)


def _replace_items(target: dict[Any, Any], items: dict[Any, Any]) -> None:
    for key in target.keys() - items.keys():
        del target[key]
    for key, item in items.items():
        target[key] = item  # noqa: PERF403 (a Counter's `update` would add)
