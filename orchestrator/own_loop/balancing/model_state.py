"""The state of `balance` that lasts from one epoch of a model to the next."""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

from torch.utils.data import DataLoader

from ripieno.orchestrator.own_loop.balancing.garbage_collection import Collector
from ripieno.orchestrator.own_loop.balancing.loop_options import Options
from ripieno.orchestrator.own_loop.balancing.rank_layout import Layout
from ripieno.orchestrator.own_loop.balancing.step_clock import Timing
from ripieno.orchestrator.own_loop.balancing.step_division import Batch, Division, divide_step, keep_step
from ripieno.orchestrator.own_loop.balancing.time_report import TimeReport
from ripieno.orchestrator.own_loop.loading.batch_loading import BatchReader
from ripieno.orchestrator.strategies.balancing.planning_findings import Findings
from ripieno.orchestrator.strategies.balancing.waiting_causes import RankStep


@dataclass
class ModelState:
    """One rank's planning and its measurements. It must not refer to the model, which is its weak key.

    Attributes:
        trial_steps: The first steps, which keep the sampler's plan while the checks look at them.
        obstacle: Why this rank's checks want all steps to keep it. That holds once all ranks know.
        changes_frozen: The obstacle is a frozen parameter, which no later check would notice.
        is_checked: This process has completed a pass.
        layer_events: See `LayerOrder`.
        said: The lines that have been printed.
    """

    rank: int
    world_size: int
    findings: Findings = field(default_factory=Findings)
    layout: Layout = field(default_factory=lambda: Layout([], 1))
    trial_steps: int = 0
    obstacle: str = ""
    changes_frozen: bool = False
    is_checked: bool = False
    layer_events: dict[bool, list[int]] = field(default_factory=dict)
    said: set[str] = field(default_factory=set)
    collector: Collector = field(default_factory=Collector)
    report: TimeReport = field(default_factory=TimeReport)
    readers: WeakKeyDictionary[DataLoader[Any], BatchReader] = field(default_factory=WeakKeyDictionary)

    @property
    def keeps_plan(self) -> bool:
        """True if the next step must run as it would without `balance`."""
        return self.findings.is_pinned or self.findings.steps < self.trial_steps

    def adopt(self, layout: Layout, options: Options) -> None:
        """Begin an epoch. Other arguments than before are measured and checked afresh."""
        self.layout = layout
        arguments = (layout, options.cost is None, options.tokens is None, options.split, options.accumulate)
        if self.findings.measured_with != arguments:
            self.obstacle = ""
            self.changes_frozen = False
            self.is_checked = False
        self.findings.adopt_arguments(arguments, len(layout.replicas))

    def divide(self, dealt: list[list[Batch]], options: Options, absent: Collection[int] = ()) -> Division:
        """Plan a step, in which the `absent` replicas get nothing."""
        if self.findings.is_pinned and not absent:
            return keep_step(dealt, self.layout)
        return divide_step(dealt, self.layout, self.findings.estimate, options, absent)

    def observe(self, division: Division, timings: Mapping[int, Timing]) -> None:
        """Update the speeds and the report with a step's times, of the ranks that have one."""
        untimed = Timing(0, 0.0, 0.0)
        slowest = [
            max((timings.get(rank, untimed) for rank in ranks), key=lambda timing: timing.busy_s)
            for ranks in self.layout.replicas
        ]
        costs = division.list_costs()
        estimate = self.findings.estimate.observe([timing.busy_s for timing in slowest], *costs)
        self.findings.estimate = estimate
        if self.rank == 0 and all(timing.compute_s for timing in slowest):
            pairs = zip(costs[estimate.measure], slowest, strict=True)
            parts = [RankStep(cost, timing.compute_s, timing.loading_s) for cost, timing in pairs]
            self.report.add(parts, is_changed=division.is_changed)

    def list_speeds(self) -> list[float]:
        """Return each rank's speed, which is that of its replica."""
        replicas = zip(self.layout.replicas, self.findings.estimate.speeds, strict=True)
        speeds = {rank: speed for ranks, speed in replicas for rank in ranks}
        return [speeds.get(rank, 1.0) for rank in range(self.world_size)]

    def print_report(self) -> None:
        for line in self.report.take_lines(self.list_speeds()) if self.world_size > 1 else ():
            self.say(line)

    def say(self, line: str) -> None:
        """Print a line on rank 0, once."""
        if self.rank == 0 and line not in self.said:
            self.said.add(line)
            print(f"balance: {line}", file=sys.stderr, flush=True)
