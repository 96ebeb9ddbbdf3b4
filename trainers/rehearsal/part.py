"""What a run will ask of its task, and what came of trying that."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple, TypeAlias

from trainers.tasks.split import Split
from trainers.training.precision import Precision


@dataclass(frozen=True, slots=True)
class Part:
    """One model, and what is done with it.

    model: arguments of the task's model(). learnt: splits whose loss is lowered. judged: splits whose metrics are
    asked, as far as they have samples. batch_size: >= 1, samples of one gradient. parted: whether each of its steps is
    taken elsewhere than its gradients. offloaded: how often what is as large as its parameters lies in memory beside
    them, because devices have no room. optimizers: settings by a name that its findings carry. predicts: whether class
    probabilities are asked of it on validation data, for an ensemble. flips: whether its classes are compared with
    another model's there. chosen_by: metrics that something is chosen by. trainer: what several processes train it
    with, see `gangs.training`; None: one does.
    """

    model: Mapping[str, Any]
    learnt: tuple[Split, ...] = ()
    judged: tuple[Split, ...] = (Split.VALIDATION, Split.TEST)
    batch_size: int = 64
    precision: Precision = "float32"
    parted: bool = False
    offloaded: int = 0
    optimizers: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    predicts: bool = False
    flips: bool = False
    together: bool = False
    chosen_by: frozenset[str] = frozenset()
    trainer: Mapping[str, Any] | None = None


class About(StrEnum):
    """What has to be mended."""

    TASK = "task"
    MODEL = "model"
    FROZEN = "frozen"
    OPTIMIZER = "optimizer"
    PREDICTIONS = "method"
    NEGATIVE_FLIPS = "negative_flips"
    TOGETHER = "together"
    TRAINER = "trainer"


class Finding(NamedTuple):
    """Something that will not work.

    problem: a clause. raised: the user's code raised it here; on another device it might not. optimizer: its name in
    the part, if it is about one.
    """

    about: About
    problem: str
    raised: bool = False
    optimizer: str = ""


Metrics: TypeAlias = Mapping[Split, frozenset[str]]
"""Names that the task's metrics() gave for each split that it could be asked for."""
