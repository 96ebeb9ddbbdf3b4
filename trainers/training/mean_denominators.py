"""The denominators of the means that a loss or a metric takes, such as its tokens or the sum of its class weights."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

MEAN_REDUCTION = 1
ELEMENT_MEANS = frozenset(
    (
        *("mean", "mse_loss", "smooth_l1_loss", "huber_loss", "soft_margin_loss"),
        *("binary_cross_entropy", "binary_cross_entropy_with_logits"),
    )
)


class MeanId(NamedTuple):
    """A mean within a pass: its operator, and the number of that operator's means that follow it."""

    operator: str
    later: int


class DenominatorWatch(TorchDispatchMode):
    """Records the denominators of one pass, without waiting for the device.

    Args:
        disturbed: The position of a mean whose result is falsified, to see which values depend on it.
    Attributes:
        has_class_weights: A mean of cross-entropies has class weights.
    """

    supports_higher_order_operators = True

    def __init__(self, disturbed: int | None = None) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.has_class_weights = False
        self._disturbed = disturbed
        self._means: list[tuple[str, Any]] = []
        self._clamped: tuple[object, object] = (None, None)  # the latest clamped scalar, and its value before

    def __torch_dispatch__(self, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        output = func(*args, **(kwargs or {}))
        operator = name_operator(func)
        if (denominator := self._find_denominator(operator, args, output)) is not None:
            if len(self._means) == self._disturbed:
                (output if isinstance(output, Tensor) else output[0]).add_(1)
            self._means.append((operator, denominator))
        return output

    def list_denominators(self) -> dict[MeanId, Tensor | float]:
        """Return the denominators in the order of their means."""
        later = Counter(operator for operator, _ in self._means)
        found = {}
        for operator, denominator in self._means:
            later[operator] -= 1
            found[MeanId(operator, later[operator])] = denominator
        return found

    def _find_denominator(self, operator: str, args: Sequence[Any], output: Any) -> Any:
        if operator in ("nll_loss_forward", "nll_loss2d_forward") and args[3] == MEAN_REDUCTION:
            self.has_class_weights |= args[2] is not None
            return output[1]
        if not isinstance(output, Tensor):
            return None
        if operator in ("clamp", "clamp_min", "maximum") and not output.dim() and output is not args[0]:
            self._clamped = output, args[0]  # a guard against dividing by 0 is no part of the weight
        if not output.is_floating_point():
            return None
        if operator in ELEMENT_MEANS and not output.dim():
            return args[0].numel()
        if operator == "div" and (not args[1].dim() if isinstance(args[1], Tensor) else not output.dim()):
            return self._clamped[1] if args[1] is self._clamped[0] else args[1]
        return None


def name_operator(func: Any) -> str:
    """Return an operator's name, which is the same for its overloads and its in-place form."""
    name: str = func.__name__
    return name.partition(".")[0].rstrip("_")


@contextmanager
def watch_denominators() -> Iterator[DenominatorWatch]:
    """Watch a forward pass. It is not compiled, since compiled code hides its operators."""
    with torch.compiler.set_stance("force_eager"), DenominatorWatch() as watch:
        yield watch
