"""The recent usage of each user, which fair shares remember."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from ripieno.orchestrator.controller.scheduling.cluster_model import UNITS, Cluster, Plan

HALF_LIFE_S = 2 * 86_400.0


class RecentUsage:
    """An exponential moving average of the GPUs that each user has held, and of the CPUs of runs without GPUs."""

    def __init__(self, now_s: float) -> None:
        self._now_s = now_s
        self._means = defaultdict[tuple[str, bool], float](float)  # by user, and whether it counts GPUs
        self._held: Mapping[tuple[str, bool], float] = {}

    def add(self, user: str, size: float, start_s: float, end_s: float, *, of_gpus: bool) -> None:
        """Count a past allocation."""
        self._means[user, of_gpus] += size * (_decay(self._now_s - end_s) - _decay(self._now_s - start_s))

    def follow(self, cluster: Cluster, plan: Plan) -> None:
        """Count what a plan allocates, until the next plan."""
        self._advance(cluster.now_s)
        self._held = held = defaultdict[tuple[str, bool], float](float)
        for run in cluster.runs:
            if slots := plan.slots.get(run.id):
                held[run.user, bool(run.shape.gpu)] += run.shape.count_units(run.shape.count_workers(slots)) / UNITS

    def read(self, now_s: float, *, of_gpus: bool) -> dict[str, float]:
        """Return the averages by user."""
        self._advance(now_s)
        return {user: mean for (user, counts_gpus), mean in self._means.items() if counts_gpus == of_gpus}

    def _advance(self, now_s: float) -> None:
        kept = _decay(now_s - self._now_s)
        self._now_s = now_s
        if kept < 1:
            for key in {**self._means, **self._held}:
                self._means[key] = kept * self._means[key] + (1 - kept) * self._held.get(key, 0.0)


def _decay(age_s: float) -> float:
    return float(0.5 ** (max(0.0, age_s) / HALF_LIFE_S))
