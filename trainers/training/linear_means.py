"""The check, in every pass by length, that the user's loss or metric is a sum of means with constant factors.

Compared samples cannot show that. They lack the rare class of a further term, or the low loss at which a floor acts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import isclose
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ripieno.trainers.tensors.device_transfer import Scalar
from ripieno.trainers.training.mean_denominators import DenominatorWatch, name_operator

COPIES = frozenset({"_to_copy", "clone", "detach", "alias", "view", "squeeze", "mean", "sum"})
SUMS = frozenset({"sum", "count_nonzero", "nll_loss_forward", "nll_loss2d_forward"})


class WeightsDiffer(Exception):
    """The passes of this batch do not give its result, so it must run plainly."""


class _Term(NamedTuple):
    """A factor times a mean with this denominator. A sum has None, and a constant has no `is_reduced`."""

    factor: float
    denominator: Scalar | None = None
    is_reduced: bool = True


type _Form = Sequence[_Term]


def _scale(form: _Form, factor: float) -> _Form:
    return [term._replace(factor=term.factor * factor) for term in form]


def _is_sum(form: _Form) -> bool:
    return all(term.is_reduced and term.denominator is None for term in form)


class MeanTrace(DenominatorWatch):
    """Follows the scalars of one pass that are linear in its means and sums."""

    def __init__(self) -> None:
        super().__init__()
        self._forms: dict[int, tuple[Tensor, _Form]] = {}  # by the id of the tensor, which the entry keeps alive

    def __torch_dispatch__(self, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        means = len(self._means)
        output = super().__torch_dispatch__(func, types, args, kwargs)
        result = output[0] if isinstance(output, tuple) and output else output
        if isinstance(result, Tensor) and not result.dim():
            denominator = self._means[-1][1] if len(self._means) > means else None
            if (form := self._derive(name_operator(func), args, kwargs or {}, denominator)) is None:
                self._forms.pop(id(result), None)
            else:
                self._forms[id(result)] = result, form
        return output

    def _find(self, value: Any) -> _Form | None:
        if isinstance(value, int | float):
            return [_Term(value, is_reduced=False)] if value else []
        return self._forms[id(value)][1] if id(value) in self._forms else None

    def _derive(self, operator: str, args: Sequence[Any], kwargs: Any, denominator: Scalar | None) -> _Form | None:
        if operator in ("zeros", "new_zeros"):
            return []
        if args and isinstance(args[0], Tensor) and args[0].dim():
            return [_Term(1.0, denominator)] if denominator is not None or operator in SUMS else None
        if not args or (first := self._find(args[0])) is None:
            return None
        if operator in COPIES or operator == "neg":
            return _scale(first, -1 if operator == "neg" else 1)
        if operator == "div" and denominator is not None and _is_sum(first):
            return [term._replace(denominator=denominator) for term in first]
        if operator in ("mul", "div") and isinstance(args[1], int | float) and args[1] and not kwargs:
            return _scale(first, args[1] if operator == "mul" else 1 / args[1])
        if operator in ("add", "sub", "rsub") and not kwargs and (second := self._find(args[1])) is not None:
            return [*_scale(first, -1 if operator == "rsub" else 1), *_scale(second, -1 if operator == "sub" else 1)]
        return None

    def list_signatures(self, value: Scalar, weight: float) -> list[list[float]]:
        """Return the factors, and the denominators over the weight, of each form that this value may have.

        A Python number is recognized by its value, which may also be a sum over the weight.
        """
        forms = []
        for scalar, form in self._forms.values():
            if isinstance(value, Tensor):
                forms += [form] if scalar is value else []
            elif _is_sum(form) and isclose(float(scalar), value * weight, rel_tol=1e-6):
                forms.append([term._replace(denominator=weight) for term in form])
            elif float(scalar) == value:
                forms.append(form)
        return [
            [number for term in form for number in (term.factor, _read(term.denominator) / weight)]
            for form in forms
            if not any(term.is_reduced and term.denominator is None for term in form)
        ]


def _read(denominator: Scalar | None) -> float:
    return float(denominator.detach() if isinstance(denominator, Tensor) else denominator or 0)


@contextmanager
def trace_means() -> Iterator[MeanTrace]:
    """Trace a forward pass. It is not compiled, since compiled code hides its operators."""
    with torch.compiler.set_stance("force_eager"), MeanTrace() as trace:
        yield trace


class WeightCheck:
    """Checks that a value is the same sum of means in one batch's passes, with denominators like their weights."""

    def __init__(self) -> None:
        self._signatures: list[list[float]] | None = None

    def run_loss(self, forward: Callable[[], tuple[Tensor, Scalar]]) -> tuple[Tensor, float, None]:
        """Run a pass, like `PassWeights.run_loss`. Raises WeightsDiffer."""
        with trace_means() as trace:
            loss, weight = forward()
        self.require_proportion(trace, loss, float(weight))
        return loss, float(weight), None

    def require_proportion(self, trace: MeanTrace, value: Scalar, weight: float) -> None:
        """Raise WeightsDiffer unless this pass agrees with the earlier ones."""
        if not weight:
            return
        signatures = trace.list_signatures(value, weight)
        if self._signatures is not None:
            signatures = [one for one in signatures if any(_are_close(one, earlier) for earlier in self._signatures)]
        if not (signatures and torch.as_tensor(value).isfinite()):
            raise WeightsDiffer
        self._signatures = signatures


def _are_close(first: Sequence[float], second: Sequence[float]) -> bool:
    return len(first) == len(second) and all(isclose(*pair, rel_tol=1e-4) for pair in zip(first, second, strict=True))
