"""Variants of a training spec for the simulator."""

from __future__ import annotations

from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.train_section import Checkpoints


def replace_train_options(spec: Spec, **train: object) -> Spec:
    """Return the spec with keys of its `train` section replaced."""
    assert spec.train is not None
    return spec.model_copy(update={"train": spec.train.model_copy(update=train)})


def strip_metric_options(spec: Spec) -> Spec:
    """Return the spec without the options that depend on validation metrics, which a simulation lacks."""
    stripped = replace_train_options(
        spec, early_stopping=None, learning_rate_plateau=None, checkpoints=Checkpoints(), average=None
    )
    # The simulator models an exchange as one timed work item.
    return replace_train_options(stripped, exchange="central")
