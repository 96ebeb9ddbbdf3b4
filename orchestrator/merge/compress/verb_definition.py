"""The `compress` verb."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from ripieno.orchestrator.engine.core.messages import WORKER, Json
from ripieno.orchestrator.merge.compress.compressed_model_selection import Compression, CompressionSettings
from ripieno.orchestrator.merge.compress.preflight_checks import (
    check_compress,
    get_section,
    inherit_model_arguments,
    plan_dry_run,
    validate_compress,
)
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runtime.result_files.result_writer_interface import FinishedRun, Pairs, Results
from ripieno.orchestrator.runtime.strategy.progress_bar_goal import Goal
from ripieno.orchestrator.runtime.verb.initial_weights import locate_start, resolve_start
from ripieno.orchestrator.runtime.verb.verb_interface import Verb, plan_evaluation
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.train.backup_workers.fixed_backup_workers import Full
from ripieno.trainers.tasks.dataset_splits import Split


def _build_strategy(spec: Spec) -> Compression:
    compress = get_section(spec)
    shared = {
        "layers": compress.layers,
        "skip": compress.skip,
        "samples": compress.calibration_samples,
        "task": spec.task,
    }
    return Compression(
        CompressionSettings(
            compress.list_candidates(), shared, compress.model, compress.metric, compress.direction, compress.max_loss
        )
    )


def _get_goal(spec: Spec) -> Goal:
    return Goal("progress", 1 + get_section(spec).count_candidates(), "models evaluated")


def _describe(spec: Spec) -> Pairs:
    compress = get_section(spec)
    methods = ", ".join(dict.fromkeys(name for entry in compress.method for name in entry))
    return [
        ("workers", str(compress.workers)),
        ("source", compress.start or "the previous stage's model"),
        ("candidates", f"{compress.count_candidates():,}, with {methods}"),
        (
            "chosen by",
            f"smallest file whose validation {compress.metric} is within {compress.max_loss:g} of the original model's",
        ),
    ]


def _load_inputs(spec: Spec) -> Mapping[str, Path]:
    return locate_start(spec, get_section(spec).start)


def _build_preparation(spec: Spec) -> Mapping[str, Mapping[str, Json]]:
    return {WORKER: {"splits": [Split.VALIDATION], "same_data": True}}


def _write_results(finished: FinishedRun) -> Results:
    from ripieno.orchestrator.merge.compress.result_tables import write_results

    return write_results(finished)


def _describe_method(spec: Spec, outcome: Outcome) -> str:
    return outcome.tags.get("ripieno.compression", "")


COMPRESS = Verb(
    _build_strategy,
    lambda spec: Full(),
    _get_goal,
    plan_evaluation,
    _describe,
    load_inputs=_load_inputs,
    results=_write_results,
    preparation=_build_preparation,
    resolved=lambda spec: inherit_model_arguments(resolve_start(spec)),
    resolved_keys=("compress.model",),
    keeps_source_models=True,
    describe_method=_describe_method,
    validate=validate_compress,
    preflight=check_compress,
    dry_run=plan_dry_run,
)
