"""Writing of a finished experiment's `TrialIndex`."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Sequence
from enum import Enum
from math import isfinite
from numbers import Real
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from ray.tune.utils import flatten_dict

from ripieno.orchestrator.storage.object_labels import LABEL_KEY
from ripieno.orchestrator.storage.safe_file_writes import write_durably
from ripieno.orchestrator.storage.tune_trial_index import INDEX_FILE, IndexedTrial, TrialIndex
from ripieno.orchestrator.tune_adapter.param_space import LONGEST_LIST
from ripieno.orchestrator.tune_adapter.tune_trial import TuneTrial


def write_trial_index(folder: Path, trials: Iterable[TuneTrial], metrics: Sequence[str]) -> None:
    """Write the index into a run's folder. The first of `metrics`, if any, ranks the trials."""
    ended = [trial for trial in trials if trial.relative_logdir and trial.status == trial.TERMINATED]
    index = TrialIndex(bool(metrics), [_describe_trial(trial, metrics) for trial in ended])
    write_durably(folder / INDEX_FILE, [json.dumps(msgspec.to_builtins(index)).encode()])  # keeps infinite values


def _describe_trial(trial: TuneTrial, metrics: Sequence[str]) -> IndexedTrial:
    value = flatten_dict(trial.last_result).get(metrics[0]) if metrics else None
    return IndexedTrial(
        trial.trial_id,
        trial.number,
        {str(key): _label_objects(item) for key, item in trial.last_result.get("config", trial.config).items()},
        os.path.relpath(trial.checkpoint.path if trial.checkpoint else trial.path, trial.root),
        float(value) if isinstance(value, Real) and isfinite(value) else None,
    )


def _label_objects(value: Any) -> Any:
    """Convert a configuration to JSON. Unlike `to_json_value`, this does not read the datasets that it may hold."""
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    if isinstance(value, np.ndarray) and value.size <= LONGEST_LIST:
        return _label_objects(value.tolist())
    if isinstance(value, dict) and len(value) <= LONGEST_LIST and all(isinstance(key, str) for key in value):
        return {str(key): _label_objects(item) for key, item in value.items()}
    if isinstance(value, list | tuple) and len(value) <= LONGEST_LIST:
        return [*map(_label_objects, value)]
    if isinstance(value, Enum):
        return {LABEL_KEY: f"{type(value).__name__}.{value.name}"}
    kind = type(value).__name__
    return {LABEL_KEY: str(value if kind in ("dtype", "device") else getattr(value, "__name__", kind))}
