"""The settings of a Tune experiment that its trials and results need. They are pickled with the objective."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from math import inf
from typing import Any, TypeAlias

from ray.tune.search.variant_generator import assign_value

ITERATION, TIME_TOTAL = "training_iteration", "time_total_s"
CHECKPOINT_NAME = "checkpoint_dir_name"
"""Entries that Tune adds to each result."""

RESULT_FILE = "result.json"
"""The file in a trial's folder that has one line for each result."""

USER_FILES = "files"
"""The subfolder of the search's checkpoint that holds the trainable's."""

LAST_RESULT, ERROR = "tune_result", "tune_error"
"""The trial's attributes: its last result with its `Values`, and its exception, both pickled."""

Values: TypeAlias = Mapping[tuple[Any, ...], Any]
"""The values that were chosen for a trial, by their paths in `param_space`."""


@dataclass(frozen=True)
class Schedule:
    """The part of a scheduler that a trial applies itself.

    Attributes:
        time_attr: The entry of a result that is the search's step.
        first: The time before which a trial is not compared.
        last: The time at which a trial ends.
        mutations: For PBT, the arguments of its function `_explore` after the configuration.
        interval: For PBT, the time between the checkpoints of a class.
    """

    time_attr: str = ITERATION
    first: float = 0.0
    last: float = inf
    mutations: tuple[Any, ...] = ()
    interval: float = inf


@dataclass(frozen=True)
class Experiment:
    """A Tune experiment.

    Attributes:
        trainable: A function or a subclass of `tune.Trainable`.
        variants: The values of the first trials. Later ones draw their own.
        optuna_space: With `OptunaSearch`, its distributions or its define-by-run function.
        metrics: The metrics that the search optimizes; empty if it has none.
        default_metric, default_mode: The defaults of `get_best_result`.
        stop: Thresholds by metric, or a `tune.Stopper`.
        checkpoints: A `tune.CheckpointConfig`.
        resources: The `tune.PlacementGroupFactory` of a trial.
    """

    name: str
    trainable: Any
    param_space: Mapping[str, Any]
    metrics: Sequence[str]
    default_metric: str | None
    default_mode: str | None
    schedule: Schedule
    stop: Any
    checkpoints: Any
    max_failures: float
    resources: Any = None
    variants: Sequence[Values] = field(default_factory=list)
    optuna_space: Mapping[str, Any] | Callable[[Any], Any] | None = None

    def build_config(self, values: Values) -> dict[str, Any]:
        """Return a new copy of `param_space` with these values in place of its ranges."""
        config = deepcopy(dict(self.param_space))
        for path in sorted(values, key=len):  # a chosen option may have ranges of its own
            node = config
            for key in path[:-1]:
                node = node.setdefault(key, {}) if isinstance(node, dict) else node[key]
            assign_value(config, path, deepcopy(values[path]))
        return config
