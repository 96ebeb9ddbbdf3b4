"""The inputs and findings of a dry run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple, TypeAlias

from ripieno.trainers.model_execution_options import Precision
from ripieno.trainers.tasks.dataset_splits import Split


@dataclass(frozen=True, slots=True)
class DryRunPlan:
    """One model and everything that a run will do with it.

    Attributes:
        model: Arguments of `Task.model`.
        trained_splits: Splits that are trained on.
        evaluated_splits: Splits that are evaluated, if they have samples.
        batch_size: Samples per gradient, >= 1.
        separate_aggregator: True if optimizer steps and gradients are computed in different processes.
        offloaded: Number of parameter-sized copies offloaded to host memory.
        on_disk: True if the model is sharded and its whole weights are kept on a disk.
        optimizers: Optimizer settings, keyed by a name that findings refer to.
        predicts: True if an ensemble needs the model's validation predictions.
        flips: True if its validation predictions are compared with another model's, for negative flips.
        together: True if several clients are trained in one vectorized pass.
        federated: True if the training data belongs to clients.
        balances: True if the run uses `Task.sample_costs`.
        rebatch: The spec's key that requires micro-batches by length, if any.
        chosen_by: Metrics used for model selection.
        registers: True if the run's model is registered in MLflow.
        reports_cache: True to log what the cache of frozen blocks will do.
        trainer: Settings for multi-process training; None for one process.
    """

    model: Mapping[str, Any]
    trained_splits: tuple[Split, ...] = ()
    evaluated_splits: tuple[Split, ...] = (Split.VALIDATION, Split.TEST)
    batch_size: int = 64
    precision: Precision = "float32"
    separate_aggregator: bool = False
    offloaded: int = 0
    on_disk: bool = False
    optimizers: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    predicts: bool = False
    flips: bool = False
    together: bool = False
    federated: bool = False
    chosen_by: frozenset[str] = frozenset()
    trainer: Mapping[str, Any] | None = None
    balances: bool = False
    rebatch: str = ""
    registers: bool = False
    reports_cache: bool = False


class FindingTopic(StrEnum):
    """The spec key that a finding concerns."""

    TASK = "task"
    MODEL = "model"
    FROZEN = "frozen"
    OPTIMIZER = "optimizer"
    PREDICTIONS = "method"
    NEGATIVE_FLIPS = "negative_flips"
    TOGETHER = "together"
    TRAINER = "trainer"


class Finding(NamedTuple):
    """A problem found by the dry run.

    Attributes:
        problem: Description, as a clause.
        raised: True if the user's code raised an exception, which might not happen on another device.
        optimizer: Key in `DryRunPlan.optimizers`, if the finding concerns an optimizer.
    """

    about: FindingTopic
    problem: str
    raised: bool = False
    optimizer: str = ""


Metrics: TypeAlias = Mapping[Split, frozenset[str]]
"""Metric names that `Task.metrics` returned for each evaluated split."""
