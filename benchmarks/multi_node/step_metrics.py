"""Measurements of a running training, the same for all systems."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from itertools import pairwise
from statistics import median

from benchmarks.multi_node.model_and_data import BATCH_SIZE
from benchmarks.multi_node.training_monitor import Step, Training
from benchmarks.testbed import Host

RECOVERY_LIMIT_S = 15.0
"""A training that makes no step for this long after a fault counts as hanging."""


def compute_step_s(steps: Sequence[Step]) -> float:
    """Return the median time between steps."""
    return median(after.time_s - before.time_s for before, after in pairwise(steps))


def compute_samples_per_s(steps: Sequence[Step]) -> float:
    """Return the samples used per second, including any pauses."""
    return BATCH_SIZE * sum(step.gradients for step in steps[1:]) / (steps[-1].time_s - steps[0].time_s)


def compute_link_bytes(steps: Sequence[Step], host: int) -> tuple[float, float]:
    """Return the bytes that a host received and sent in a step: medians, so snapshots do not count."""
    readings = {id(step.traffic): (number, step.traffic[host]) for number, step in enumerate(steps)}.values()
    intervals = [(before, after, last - first) for (first, before), (last, after) in pairwise(readings)]
    received = median((after.received - before.received) / count for before, after, count in intervals)
    return received, median((after.sent - before.sent) / count for before, after, count in intervals)


def compute_busiest_link_bytes(steps: Sequence[Step]) -> float:
    """Return the bytes of a step in the busier direction of the busiest link, the engine's included."""
    return max(max(compute_link_bytes(steps, host)) for host in range(len(steps[0].traffic)))


def measure_recovery_s(training: Training, victim: Host, fault: Callable[[], None]) -> float:
    """Cause a fault when the victim has sent half of a step's bytes; return the time from then to the next step.

    Raises:
        TrainingStalled: There was no step within RECOVERY_LIMIT_S, or the training exited.
    """
    half = compute_link_bytes(training.record_steps(2), victim.number)[1] / 2

    def is_mid_exchange() -> bool:
        return victim.read_traffic().sent - training.steps[-1].traffic[victim.number].sent >= half

    training.wait_until(is_mid_exchange, "an exchange")
    began_s = time.monotonic()
    fault()
    training.wait_until(lambda: training.steps[-1].time_s > began_s, "a step after the fault", RECOVERY_LIMIT_S)
    return next(step.time_s for step in training.steps if step.time_s > began_s) - began_s
