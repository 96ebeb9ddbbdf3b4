"""The cases in which ranks sleep in place of computing, and those in which they compute."""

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


class Setting(NamedTuple):
    """Two ranks that compute. The targets are those of `rebatch`, over the plain script and over `batch_rebalance`.

    Attributes:
        lengths: The name of a file of sample lengths, and their coefficient of variation.
    """

    name: str
    over_plain: float
    over_peer: float | None
    accumulate: int = 4
    batch_size: int = 4
    lengths: tuple[str, float] = ("chat_mix", 1.02)
    is_sharded: bool = False
    has_slow_rank: bool = False


SETTINGS = (
    Setting("DDP, 4 batches of 4", 1.6, 0.97),
    Setting("DDP, one batch of 16", 2.2, 1.3, accumulate=1, batch_size=16),
    Setting(
        "FSDP2, 8 batches of 2", 1.6, 1.25, accumulate=8, batch_size=2, lengths=("chat_glaive", 0.71), is_sharded=True
    ),
    Setting("DDP, 4 batches of 4, one slow rank", 2.3, 1.25, lengths=("instruction_alpaca", 0.81), has_slow_rank=True),
    Setting("equal lengths and ranks", 0.98, None, lengths=("", 0.0)),
)
TRL_SETTING = Setting("TRL's SFTTrainer", 1.4, 0.97, accumulate=1, batch_size=8)
