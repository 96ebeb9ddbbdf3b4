"""The conversion between a `TuneTrial` and its record, for snapshots and for results."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from functools import cache
from math import isfinite
from numbers import Real
from pathlib import Path
from typing import Any

from ray.train._internal.session import _TrainingResult
from ray.tune.utils import flatten_dict

from ripieno._shared.private_names import set_private
from ripieno.orchestrator.engine.storage.tune_records import CheckpointRecord, TuneTrialRecord
from ripieno.orchestrator.search.tune.messages import Raised
from ripieno.orchestrator.search.tune.tune_trial import StoredCheckpoint, TuneTrial
from ripieno.orchestrator.search.tune.value_encoding import ValueCodec

ATTRIBUTES = (
    "trainable_name", "evaluated_params", "experiment_tag", "custom_trial_name", "custom_dirname",
    "stopping_criterion", "max_failures",
)  # fmt: skip
"""Those of Tune's own attributes that are stored. So are all that we or the user's objects add."""

PROGRESS = (
    "start_time", "last_result_time", "metric_analysis", "num_failures", "num_failures_after_restore",
    "error_filename", "pickled_error_filename",
)  # fmt: skip


def record_trial(trial: TuneTrial, codec: ValueCodec, metrics: Sequence[str]) -> TuneTrialRecord:
    """Describe a trial. The first of `metrics`, if any, gives its value."""

    def record_checkpoint(checkpoint: Any, result: Any = None) -> CheckpointRecord:
        path = checkpoint.path.removeprefix(f"{trial.root}/")
        origin = (checkpoint.run, checkpoint.ref) if isinstance(checkpoint, StoredCheckpoint) else ()
        return CheckpointRecord(path, codec.encode(result), *origin)

    progress = trial.run_metadata
    manager = progress.checkpoint_manager
    latest = manager.latest_checkpoint_result
    value = flatten_dict(progress.last_result).get(metrics[0]) if metrics else None
    recent = {name: {n: [*last] for n, last in windows.items()} for name, windows in progress.metric_n_steps.items()}
    omitted = _list_omitted()
    return TuneTrialRecord(
        trial_id=trial.trial_id,
        status=trial.status,
        number=trial.number,
        folder=trial.relative_logdir,
        config=codec.encode(trial.config),
        value=float(value) if isinstance(value, Real) and isfinite(value) else None,
        last_result=codec.encode(progress.last_result),
        recent=codec.encode(recent),
        kept=[record_checkpoint(item.checkpoint, item.metrics) for item in manager.best_checkpoint_results],
        latest=record_checkpoint(latest.checkpoint, latest.metrics) if latest and latest.checkpoint else None,
        lent=record_checkpoint(trial.lent) if trial.lent else None,
        raised=trial.raised,
        attributes=codec.encode({name: item for name, item in vars(trial).items() if name not in omitted}),
        progress=codec.encode({name: getattr(progress, name) for name in PROGRESS}),
    )


def build_trial(record: TuneTrialRecord, codec: ValueCodec, root: str, options: Mapping[str, Any]) -> TuneTrial:
    """Build a trial of the experiment in the folder `root`. `options` are those of the `TrialPlan`."""

    def build_checkpoint(saved: CheckpointRecord) -> Any:
        checkpoint = StoredCheckpoint.from_directory(Path(root, saved.path))
        checkpoint.run = saved.run
        checkpoint.ref = saved.ref
        return _TrainingResult(checkpoint, codec.decode(saved.metrics))

    shared = {name: options.get(name) for name in ("placement_group_factory", "checkpoint_config")}
    trial = TuneTrial("", config=codec.decode(record.config), trial_id=record.trial_id, stub=True, **shared)
    trial.__dict__.update(codec.decode(record.attributes))
    trial.create_placement_group_factory()
    trial.root = root
    trial.status = record.status
    trial.number = record.number
    trial.relative_logdir = record.folder
    trial.raised = Raised(*record.raised) if record.raised else None
    trial.lent = build_checkpoint(record.lent).checkpoint if record.lent else None
    progress = trial.run_metadata
    progress.__dict__.update(codec.decode(record.progress), last_result=codec.decode(record.last_result))
    for name, windows in codec.decode(record.recent).items():
        progress.metric_n_steps[name] = {n: deque(last, int(n)) for n, last in windows.items()}
    set_private(progress.checkpoint_manager, "_checkpoint_results", [*map(build_checkpoint, record.kept)])
    if record.latest:
        set_private(progress.checkpoint_manager, "_latest_checkpoint_result", build_checkpoint(record.latest))
    return trial


@cache
def _list_omitted() -> frozenset[str]:
    """Return the attributes that have fields of their own, or that a new trial gets from its options."""
    blank = TuneTrial("", trial_id="", stub=True)
    return frozenset({*vars(blank), "root", "number", "lent", "raised"}.difference(ATTRIBUTES))
