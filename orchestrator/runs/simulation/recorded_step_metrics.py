"""Losses and gradient norms observed in real steps, from a probe or a finished run's journal."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import sqrt
from statistics import fmean
from typing import NamedTuple, cast

from ripieno.orchestrator.engine.core.messages import Actions


class Step(NamedTuple):
    """One optimizer step along the mean ḡ of k gradients.

    Attributes:
        loss: Mean loss of the k batches.
        norm2: ‖ḡ‖².
        variance: Variance of one gradient, V = (Σ‖g‖² - k‖ḡ‖²)/(k - 1); None if k = 1.
        loss_spread: Standard deviation of the losses over their mean; None if k = 1.
        reach: Effective over nominal learning rate, e.g. 1/(1 - momentum); None if not measured.
    """

    k: int
    loss: float
    norm2: float
    variance: float | None
    loss_spread: float | None
    learning_rate: float
    reach: float | None

    @property
    def gradient_norm2(self) -> float | None:
        """Unbiased estimate of N = ‖∇F‖², clipped at 0; None if k = 1."""
        return None if self.variance is None else max(self.norm2 - self.variance / self.k, 0.0)


@dataclass(slots=True)
class StepRecorder:
    """Collects steps from a core's actions. `init` holds the metrics of the init work item."""

    steps: list[Step] = field(default_factory=list)
    init: Mapping[str, float] = field(default_factory=dict)
    _counted: dict[int, Mapping[str, float]] = field(default_factory=dict)  # metrics, by work id

    def observe(self, actions: Actions) -> None:
        for completed in actions.completed:
            if completed.result.failure is not None:
                continue
            match completed.work.kind:
                case "gradient" | "local_steps":
                    self._counted[completed.work.id] = completed.result.metrics
                case "aggregate":
                    used = cast(Sequence[int], completed.work.params["gradients"])
                    self.steps.append(
                        _build_step([self._counted.pop(work_id) for work_id in used], completed.result.metrics)
                    )
                case "init":
                    self.init = completed.result.metrics


def average_present(samples: Sequence[float | None]) -> float:
    """Average the values that are not None; 0 if there are none."""
    return fmean([sample for sample in samples if sample is not None] or [0.0])


def _build_step(gradients: Sequence[Mapping[str, float]], aggregate: Mapping[str, float]) -> Step:
    k, norm2, learning_rate = len(gradients), aggregate["norm2"], aggregate["learning_rate"]
    losses = [gradient["loss"] for gradient in gradients]
    loss = fmean(losses)
    variance = spread = None
    if k > 1:
        variance = max(sum(gradient["norm2"] for gradient in gradients) - k * norm2, 0.0) / (k - 1)
        spread = sqrt(sum((value - loss) ** 2 for value in losses) / (k - 1)) / abs(loss) if loss else None
    effective = aggregate.get("effective_learning_rate")
    reach = effective / learning_rate if effective is not None and learning_rate > 0 else None
    return Step(k, loss, norm2, variance, spread, learning_rate, reach)
