"""Progress accounting for an elastic batch, which grows with the number of workers."""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil

from msgspec import Struct, field

from ripieno.orchestrator.engine.core.journaled_choices import NUMBER, recall
from ripieno.orchestrator.train.backup_workers.gradient_noise_estimation import (
    estimate_gradient_norm2,
    estimate_variance,
)
from ripieno.orchestrator.train.backup_workers.loss_and_gradient_norms import Step
from ripieno.orchestrator.train.strategy.sync_training_settings import GlobalBatch

WINDOW_GRADIENTS = 1000.0  # in gradients


class NoiseScale(Struct):
    """Moving averages over about the last thousand gradients.

    V/N is the critical batch size in gradients, beyond which a larger batch helps little.

    Attributes:
        variance: V = E‖g - ∇F‖² of a single gradient, in (loss/weight)².
        norm2: N = ‖∇F‖², in (loss/weight)².
        seen: The total weight of the observations, from 0 to 1, for bias correction.
    """

    variance: float = 0.0
    norm2: float = 0.0
    seen: float = 0.0

    def observe(self, gradients: int, sum_norm2: float, norm2: float) -> None:
        """Record a step with `sum_norm2` = Σ‖g‖² and `norm2` = ‖ḡ‖². A step with a single gradient is ignored."""
        step = Step(loss=0.0, k=gradients, sum_norm2=sum_norm2, norm2=norm2, learning_rate=0.0)
        if (variance := estimate_variance(step, None)) is None:
            return
        newest = min(gradients / WINDOW_GRADIENTS, 1.0)
        self.seen += newest * (1 - self.seen)
        share = newest / self.seen
        self.variance += share * (variance - self.variance)
        self.norm2 += share * (estimate_gradient_norm2(step, variance) - self.norm2)

    def gain(self, gradients: int, baseline: int) -> float:
        """Return how many steps of `baseline` gradients one step of `gradients` is worth.

        That is (V/baseline + N) / (V/gradients + N).

        Invariant: between 1 and gradients / than; 1 before any observation.
        Source: Johnson et al. 2020, AdaScale SGD, arXiv:2007.05105, section 3; the statistical efficiency of Qiao et
            al. 2021, Pollux.
        """
        norm2 = max(self.norm2, 0.0)
        noise = self.variance / gradients + norm2
        return (self.variance / baseline + norm2) / noise if noise > 0 else 1.0


class BatchProgress(Struct, rename={"steps_by_size": "had", "num_workers": "shared_by"}):
    """Progress in equivalent steps: each step counts as `gain` steps at the base batch size, or 1 for a fixed batch.

    Attributes:
        worth: Equivalent steps so far.
        surplus: Blocks of data used beyond those equivalent steps.
        steps_by_size: Number of steps by gradients per step.
        num_workers: Number of workers among which the latest step was divided.
    """

    noise: NoiseScale = field(default_factory=NoiseScale)
    worth: float = 0.0
    surplus: float = 0.0
    steps_by_size: dict[int, int] = {}
    num_workers: int = 1

    def gain(self, shared: GlobalBatch | None, gradients: int) -> float:
        """Return the number of base steps that one step of `gradients` gradients is worth."""
        return self.noise.gain(gradients, baseline=shared.gradients) if shared is not None and shared.elastic else 1.0

    def record_step(
        self, shared: GlobalBatch | None, gradients: int, sum_norm2: float, norm2: float, share: float = 1.0
    ) -> Mapping[str, float]:
        """Record `share` of a planned step and return metrics to log. For the norms, see `NoiseScale.observe`."""
        gain = self.gain(shared, gradients)
        self.worth += gain if shared is not None and shared.elastic else share
        if shared is None:
            return {}
        if not shared.elastic:
            return {"doubled_speed": self.estimate_doubling_speedup(shared)}
        self.surplus += gradients - gain * shared.gradients
        self.count_step(gradients)
        self.noise.observe(gradients, recall(NUMBER, lambda: sum_norm2), norm2)  # sums differ between Python versions
        return {"gain": gain} | ({"doubled_speed": self.estimate_doubling_speedup(shared)} if self.noise.seen else {})

    def count_step(self, gradients: int) -> None:
        self.steps_by_size[gradients] = self.steps_by_size.get(gradients, 0) + 1

    def estimate_doubling_speedup(self, shared: GlobalBatch) -> float:
        """Return the speedup from twice as many workers, ignoring communication."""
        speeds = []
        for workers in (self.num_workers, 2 * self.num_workers):
            gradients = shared.round_up(workers)
            speeds.append(self.gain(shared, gradients) / ceil(gradients / workers))
        return speeds[1] / speeds[0]
