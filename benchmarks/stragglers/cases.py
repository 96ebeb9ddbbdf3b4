"""The cases in which ranks sleep in place of computing."""

from __future__ import annotations

from typing import NamedTuple

RANKS = 4
WARM_UP_STEPS = 8
MICRO_BATCH_S = 0.025
SAMPLE_S = 0.005
PAUSE_S = 0.05
PAUSE_PROBABILITY = 0.1


class Case(NamedTuple):
    """`slowdown` is that of the last rank, and `sigma` that of the micro-batches' log-normal costs.

    `target` and `task_target` are gains over the unbalanced script and Task. DDP itself reaches 0.91 of the limit with
    equal ranks, so no gain exceeds 0.91 over the unbalanced share of the limit. A script should reach 90% of that gain,
    and a Task 85%. Under FSDP2, a reordered pass still waits for its longest batch.
    """

    name: str
    backend: str
    target: float
    slowdown: float = 1.0
    sigma: float = 0.0
    pauses: bool = False
    splits: bool = False
    task_target: float | None = None


CASES = (
    Case("equal ranks", "DDP", 0.95),
    Case("short random pauses", "DDP", 0.98, pauses=True),
    Case("one rank 1.5 × slower", "DDP", 1.25, slowdown=1.5, task_target=1.19),
    Case("one rank 3 × slower", "DDP", 2.12, slowdown=3.0, task_target=2.1),
    Case("log-normal cost", "DDP", 1.12, sigma=0.5, task_target=1.02),
    Case("log-normal cost", "FSDP2", 1.15, sigma=0.5),
    Case("split batches, one rank 1.15 × slower", "DDP", 1.04, slowdown=1.15, splits=True),
    Case("split batches, one rank 1.5 × slower", "DDP", 1.25, slowdown=1.5, splits=True),
    Case("split batches, one rank 1.5 × slower", "FSDP2", 1.2, slowdown=1.5, splits=True),
    Case("split batches, one rank 1.5 × slower", "ZeRO-3", 1.2, slowdown=1.5, splits=True),
)
