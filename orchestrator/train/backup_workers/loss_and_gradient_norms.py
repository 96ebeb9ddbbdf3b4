"""Validated statistics of the latest step, parsed from the strategy's signals."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ripieno.orchestrator.engine.core.messages import Json

HUGE = 1e150  # larger values are treated as missing


@dataclass(frozen=True, slots=True)
class Step:
    """Statistics of one optimizer step. Every field is finite.

    Attributes:
        loss: Mean of the counted mini-batch losses.
        k: Number of gradients averaged into ḡ, >= 1.
        sum_norm2: Σ‖g_j‖² over those gradients.
        norm2: ‖ḡ‖², in (loss/weight)².
        learning_rate: The effective learning rate η/(1 - momentum) >= 0, in weight²/loss.
        exponent: p >= 0 in η(k) ∝ k^p: 0 for a constant rate, 1 for linear scaling.
        change_norm2: ‖ḡ_t - ḡ_{t-1}‖², if known.
        dot: ḡ_t·Δ_{t-1}, where Δ is the weight update, if known.
        step_norm2: ‖Δ_{t-1}‖², if known.
    """

    loss: float
    k: int
    sum_norm2: float
    norm2: float
    learning_rate: float
    exponent: float = 0.0
    change_norm2: float | None = None
    dot: float | None = None
    step_norm2: float | None = None

    def learning_rate_at(self, k: int) -> float:
        """Return the effective learning rate η(k), scaled from this step's own k."""
        return self.learning_rate * float((k / self.k) ** self.exponent)

    def to_json(self) -> Json:
        """Serialize the fields that later steps need: all except the three that refer to the previous step."""
        return [self.loss, self.k, self.sum_norm2, self.norm2, self.learning_rate, self.exponent]

    @classmethod
    def from_json(cls, data: Any) -> Step:
        return cls(*data)


def get_finite_signal(signals: Mapping[str, float], name: str) -> float | None:
    """Return the named signal, or None if it is absent, NaN or too large to square."""
    value = signals.get(name)
    return float(value) if value is not None and abs(value) < HUGE else None


def read_step(signals: Mapping[str, float]) -> Step | None:
    """Parse the latest step. Return None if a required signal is absent, non-finite or out of range.

    Required: loss, k >= 1, and non-negative sum_norm2, norm2 and learning_rate. Optional: 0 <= momentum < 1 and 0 <=
    learning_rate_exponent <= 2 (no rule exceeds 1, and a measured exponent only slightly).
    """
    loss, k, sum_norm2, norm2, learning_rate = (
        get_finite_signal(signals, name) for name in ("loss", "k", "sum_norm2", "norm2", "learning_rate")
    )
    momentum, exponent = (
        get_finite_signal({name: 0.0, **signals}, name) for name in ("momentum", "learning_rate_exponent")
    )
    if loss is None or k is None or sum_norm2 is None or norm2 is None or learning_rate is None:
        return None
    if momentum is None or exponent is None or not (0 <= momentum < 1 and 0 <= exponent <= 2):
        return None
    if k < 1 or min(sum_norm2, norm2, learning_rate) < 0:
        return None
    return Step(
        loss=loss,
        k=int(k),
        sum_norm2=sum_norm2,
        norm2=norm2,
        learning_rate=learning_rate / (1 - momentum),
        exponent=exponent,
        change_norm2=get_finite_signal(signals, "change_norm2"),
        dot=get_finite_signal(signals, "step_dot_gradient"),
        step_norm2=get_finite_signal(signals, "step_norm2"),
    )
