"""The rule that bounds what a run loses to runs of its own priority.

All such losses together stay within ALLOWANCE_S of the run's allocation, plus SHARE of the work that it has saved.
Losses can therefore grow only with progress, and preemptions cannot keep a run from ending.
"""

from __future__ import annotations

from math import inf

from msgspec import Struct

ALLOWANCE_S = 900.0
SHARE = 0.05


class StopCost(Struct, frozen=True, gc=False, omit_defaults=True):
    """The cost of stopping a run, in GPU-seconds, or in CPU-seconds if it has no GPUs. By default, it loses everything.

    Attributes:
        size: The GPUs or CPUs that the run holds, or would start with.
        loss: What a stop would lose now: the start, the unsaved work, and the time to stop. For a waiting run, that is
            the loss just after its next start.
        least_charge: A stop counts as at least this loss, because it is not certain that the run resumes.
        worker_loss: The most that taking one worker away would lose now.
        gain: The work since the latest start that a stop would keep.
        saved: The work of all starts that a stop would keep.
        charged: What the run has lost to runs of its own priority so far.
        is_steady: The run saves when it is stopped, so `loss` does not grow while it runs.
        is_reclaimable: The run may be stopped beyond its budget to reclaim a share.
    """

    size: float = 1.0
    loss: float = inf
    least_charge: float = 0.0
    worker_loss: float = 0.0
    gain: float = 0.0
    saved: float = 0.0
    charged: float = 0.0
    is_steady: bool = False
    is_reclaimable: bool = False

    @property
    def budget(self) -> float:
        """The remaining loss budget."""
        return ALLOWANCE_S * self.size + SHARE * self.saved - self.charged

    @property
    def is_affordable(self) -> bool:
        """True if a stop is within the budget."""
        return max(self.loss, self.least_charge) <= self.budget

    @property
    def allows_stop(self) -> bool:
        """True if a stop is within the budget, and keeps more of the latest start than it loses."""
        return self.gain >= self.loss and self.is_affordable

    def count_spare_workers(self, workers: int) -> int:
        """Return how many of its workers the run can lose within the budget."""
        return min(workers, int(max(0.0, self.budget) / self.worker_loss)) if self.worker_loss else workers


LOSES_EVERYTHING = StopCost()
LOSES_NOTHING = StopCost(loss=0.0)
