"""Measurement of one case: times to the target per seed and quorum, cached so that the benchmark can resume."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from hashlib import sha256
from math import isnan, nan
from pathlib import Path
from random import Random
from statistics import fmean, median
from tempfile import gettempdir
from typing import Any

from benchmarks.backup_workers.cases import MOVING, STATIONARY, Group, make_setting
from benchmarks.backup_workers.latency_traces import TracedJob
from benchmarks.backup_workers.simulated_training import WORKERS, Run, train
from benchmarks.code_hash import hash_module_code
from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.core.engine_interfaces import Quorum
from ripieno.orchestrator.engine.worker_pools.latency_models import Latency

POLICIES = ("dynamic", "dbw", "rate", "adasync")
# the benchmark measures the time to a target loss
OPTIONS: Mapping[str, Mapping[str, Any]] = {"dynamic": {"aim": "loss"}}
RESAMPLES = 2_000  # bootstrap resamples of the seeds
KEPT = Path(gettempdir()) / "ripieno-backup-workers"
"""Cache of measured cases, keyed by a hash of the code."""


@dataclass(frozen=True, slots=True)
class CaseResult:
    """Times to the target per seed, in mean round trips of a normal worker: `static` by k, and `runs` by quorum."""

    group: Group
    round_trips: str
    spread: float  # coefficient of variation of a trace's worker times; otherwise NaN
    static: Mapping[int, Sequence[float]]
    runs: Mapping[str, Sequence[Run]]

    @property
    def best_k(self) -> int:
        """The static k with the lowest median time, in hindsight."""
        return min(self.static, key=lambda k: median(self.static[k]))

    @property
    def best(self) -> float:
        return median(self.static[self.best_k])

    @property
    def full(self) -> float:
        return median(self.static[max(self.static)])

    def took(self, policy: str) -> float:
        return median(self._times(policy))

    @property
    def ratio(self) -> float:
        """Time of `dynamic` over that of the best static k."""
        return self.took("dynamic") / self.best

    def _times(self, policy: str) -> Sequence[float]:
        return [run.took_s for run in self.runs[policy]]

    def interval(self) -> tuple[float, float]:
        """Bootstrap 95 % interval of the ratio."""
        random = Random(f"{self.group.name} {self.round_trips}")
        dynamic, static = self._times("dynamic"), self.static[self.best_k]
        seeds = range(len(dynamic))
        ratios = []
        for _ in range(RESAMPLES):
            resampled = random.choices(seeds, k=len(seeds))
            ratios.append(median(dynamic[seed] for seed in resampled) / median(static[seed] for seed in resampled))
        ratios.sort()
        return ratios[RESAMPLES // 40], ratios[-RESAMPLES // 40]

    def row(self) -> dict[str, Any]:
        low, high = self.interval()
        return {
            "setting": self.group.name,
            "round trips": self.round_trips,
            "best k": self.best_k,
            "best static": self.best,
            "full": self.full,
            **{policy: self.took(policy) for policy in self.runs},
            "ratio": self.ratio,
            "95 %": f"{low:.2f} to {high:.2f}",
            "mean k": fmean(run.mean_k for run in self.runs["dynamic"]),
            "seeds": len(self.runs["dynamic"]),
            **(
                {}
                if isnan(self.spread)
                else {"spread": self.spread, "full / dynamic": self.full / self.took("dynamic")}
            ),
        }

    def static_row(self) -> dict[str, Any]:
        by_k = {f"k={k}": median(times) for k, times in self.static.items()}
        return {"setting": self.group.name, "round trips": self.round_trips, **by_k}


def measure_case(
    group: Group,
    round_trips: str | TracedJob,
    ks: Sequence[int],
    seeds: Sequence[int],
    policies: Sequence[str] = POLICIES,
) -> CaseResult:
    """Measure a case, or load it if the code is unchanged. `round_trips` is a distribution's name or a trace."""
    job = round_trips if isinstance(round_trips, TracedJob) else None
    settings = [asdict(group), asdict(job) if job else round_trips, list(ks), list(seeds), list(policies)]
    key = sha256(
        json.dumps([hash_module_code(train.__module__), hash_module_code(make_setting.__module__), settings]).encode()
    )
    file = KEPT / f"{key.hexdigest()[:32]}.json"
    if not file.exists():
        KEPT.mkdir(exist_ok=True)
        file.write_text(json.dumps(_measure(group, round_trips, ks, seeds, policies)), encoding="utf-8")
    cached = json.loads(file.read_text(encoding="utf-8"))
    return CaseResult(
        group,
        job.name if job else str(round_trips),
        job.spread if job else nan,
        {int(k): times for k, times in cached["static"].items()},
        {policy: [Run(*run) for run in runs] for policy, runs in cached["runs"].items()},
    )


def _measure(
    group: Group, round_trips: str | TracedJob, ks: Sequence[int], seeds: Sequence[int], policies: Sequence[str]
) -> dict[str, Any]:
    workers = round_trips.workers if isinstance(round_trips, TracedJob) else WORKERS

    def latency() -> Latency:
        return round_trips.latency() if isinstance(round_trips, TracedJob) else {**STATIONARY, **MOVING}[round_trips]

    def runs(quorum: Quorum) -> list[Run]:
        return [train(make_setting(group.name), latency(), quorum, seed, workers) for seed in seeds]

    return {
        "static": {k: [run.took_s for run in runs(make_quorum("static", k=k))] for k in ks},
        "runs": {
            policy: [(run.took_s, run.mean_k) for run in runs(make_quorum(policy, **OPTIONS.get(policy, {})))]
            for policy in policies
        },
    }
