"""One training of one system, taken through equal workers, a straggler, a freeze and a kill."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from subprocess import CalledProcessError
from typing import NamedTuple, TypeAlias

from benchmarks.multi_node import step_metrics
from benchmarks.multi_node.launch import Job
from benchmarks.multi_node.training_monitor import Training, TrainingStalled, read_peak_memory, slow_down

SLOWDOWN = 3.0

STEP, SAMPLES, LINK, ENGINE, MEMORY = "step, s", "samples/s", "busiest link, MB", "engine link, kB", "worker peak, MB"
SLOW_SAMPLES, FREEZE, KILL = "samples/s, straggler", "after SIGSTOP, s", "after SIGKILL, s"
ERROR = "error"

Metrics: TypeAlias = dict[str, float | str]
"""Values by column. A string explains why a number is missing."""


class Lengths(NamedTuple):
    """Numbers of steps.

    Attributes:
        warm_up: Before the first window.
        window: Timed with equal workers.
        adaptation: Between the start of a slowdown and its window.
        straggler_window: Timed with a straggler. That figure is a mean and includes pauses, so a window much shorter
            than the 30 s between snapshots either misses their cost or multiplies it.
    """

    warm_up: int
    window: int
    adaptation: int = 0
    straggler_window: int = 0


def run_trial(
    start: Callable[[], AbstractContextManager[Training]], job: Job, phases: Collection[str], lengths: Lengths
) -> Metrics:
    """Measure the given phases: "step", "straggler", "faults". After a failure, return the values so far."""
    found: Metrics = {}
    try:
        with start() as training:
            training.wait_for_workers(job.workers)
            training.record_steps(lengths.warm_up - 1)
            if "step" in phases:
                found |= _measure_equal_workers(training, lengths)
            if "straggler" in phases:
                found |= _measure_straggler(training, lengths)
            if "faults" in phases:
                victim = training.choose_victim()
                found[FREEZE] = _describe_recovery(
                    lambda: step_metrics.measure_recovery_s(training, victim, victim.freeze)
                )
                victim.thaw()
                training.wait_for_workers(job.workers)
                training.record_steps(lengths.warm_up)
                victim = training.choose_victim()
                found[KILL] = _describe_recovery(lambda: step_metrics.measure_recovery_s(training, victim, victim.kill))
    except (TrainingStalled, CalledProcessError) as error:
        found[ERROR] = str(error)
    return found


def _measure_equal_workers(training: Training, lengths: Lengths) -> Metrics:
    steps = training.record_steps(lengths.window)
    return {
        STEP: step_metrics.compute_step_s(steps),
        SAMPLES: step_metrics.compute_samples_per_s(steps),
        LINK: step_metrics.compute_busiest_link_bytes(steps) / 1e6,
        ENGINE: sum(step_metrics.compute_link_bytes(steps, 0)) / 1e3,
        MEMORY: max(read_peak_memory(process) for _, process in training.find_processes("worker-")) / 1e6,
    }


def _measure_straggler(training: Training, lengths: Lengths) -> Metrics:
    victim = training.choose_victim()
    slow_down(victim, SLOWDOWN)
    training.record_steps(lengths.adaptation)
    steps = training.record_steps(lengths.straggler_window)
    slow_down(victim, 1.0)
    return {SLOW_SAMPLES: step_metrics.compute_samples_per_s(steps)}


def _describe_recovery(measure: Callable[[], float]) -> float | str:
    try:
        return measure()
    except TrainingStalled as stalled:
        return "fails" if stalled.ended else "hangs"
