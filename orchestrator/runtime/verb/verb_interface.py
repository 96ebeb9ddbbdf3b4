"""The interface that every verb implements."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ripieno._shared.warning_kinds import WarningText
from ripieno.orchestrator.engine.core.engine_interfaces import Quorum, Strategy
from ripieno.orchestrator.engine.core.messages import Json, Model
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runtime.result_files.final_results_payload import ChildSource
from ripieno.orchestrator.runtime.result_files.result_writer_interface import FinishedRun, Pairs, Results
from ripieno.orchestrator.runtime.strategy.progress_bar_goal import Goal
from ripieno.orchestrator.runtime.verb.run_profile import Processes, RunProfile, build_task_profile, describe_processes
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.distributed_backend_options import count_ranks
from ripieno.orchestrator.spec.shared_sections import ByMetric
from ripieno.orchestrator.spec.validation_errors import Keys, Violation
from ripieno.trainers.tasks.dataset_splits import Split

if TYPE_CHECKING:
    from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
    from ripieno.orchestrator.runtime.workers.worker_launch import DescribeMembers
    from ripieno.trainers import Context, Tensors
    from ripieno.trainers.dry_run import DryRunPlan


def _no_results(finished: FinishedRun) -> Results:
    return Results()


def _unchanged(spec: Spec) -> Spec:
    return spec


def _no_preparation(spec: Spec) -> Mapping[str, Mapping[str, Json]]:
    return {}


def _no_checkpoints(strategy: Strategy) -> Mapping[str, Model]:
    return {}


def _no_children(spec: Spec, strategy: Strategy) -> None:
    return None


def _no_warnings(strategy: Strategy) -> Sequence[WarningText]:
    return ()


def _no_notices(spec: Spec) -> Iterable[WarningText]:
    return ()


def _no_method(spec: Spec, outcome: Outcome) -> str:
    return ""


def _no_inputs(spec: Spec) -> Mapping[str, Path | Tensors]:
    return {}


@dataclass(frozen=True, slots=True)
class StageDryRun:
    """The dry run of one stage.

    Attributes:
        plan: The model, data and optimizers to try.
        optimizers: Key path of each optimizer, by name.
        metrics: Each validation metric that the stage selects by, with its key path.
        extra_plans: Further configurations, by label, that are only trained.
        objectives: Names of further metrics or costs that the stage optimizes.
        advise: Logs advice on the settings, after a dry run without findings.
    """

    plan: DryRunPlan
    optimizers: Mapping[str, Keys] = field(default_factory=dict)
    metrics: tuple[tuple[Keys, ByMetric], ...] = ()
    extra_plans: Mapping[str, DryRunPlan] = field(default_factory=dict)
    objectives: tuple[str, ...] = ()
    advise: Callable[[Context], None] | None = None


def get_distributed_trainer(spec: Spec) -> Mapping[str, Any] | None:
    """Return the trainer settings if a worker has several processes, else None."""
    return spec.trainer.settings if spec.trainer is not None and count_ranks(spec.resources.per_worker) > 1 else None


@dataclass(frozen=True, slots=True)
class Verb:
    """The hooks of one verb.

    Attributes:
        strategy: Builds the strategy.
        quorum: Builds the quorum.
        goal: The progress measure of the live view.
        plan: The verb's own rows in the output of `--check`.
        describe: A summary of its settings.
        load_inputs: Input tensors, bytes or safetensors files by name. The strategy refers to them as `given.<name>`.
        results: Writes plots and tables into `files.results`, once, when the run is done.
        preparation: By worker role, the parameters of the first work item (kind "prepare"); see `Core`.
        checkpoints: The models to keep on disk during the run, by name.
        detects_stragglers: True if all rounds have one kind of work, so that timings identify stragglers and the time
            saved.
        resolved: Resolves the spec's external references before it is stored. Raises `BadInput`.
        resolved_keys: The spec keys that `resolved` fills in from other runs.
        members: Describes the processes to launch; None for those that run a task.
        warnings: The strategy's latest warnings, oldest first.
        children: The source of nested MLflow runs that are logged during the run, if any.
        result_modules: Slow imports of `results`, which an idle engine makes in advance.
        notices: Warnings about the spec, for `--check` and the start of the run.
        describe_method: Names the method of a run that has ended. A chain's stages get the chain's outcome.
        processes, profile: Describe the run to the controller.
        keeps_source_models: True if the models of the runs that it names must compute what they did in those runs.
        validate: Finds conflicts between the verb's options, without I/O.
        preflight: Checks the options against the task, which is None if it failed to load, and against files.
        dry_run: Plans the dry run; None if `preflight` runs the model itself.
    """

    strategy: Callable[[Spec], Strategy]
    quorum: Callable[[Spec], Quorum]
    goal: Callable[[Spec], Goal]
    plan: Callable[[Spec, LocalTask], Pairs]
    describe: Callable[[Spec], Pairs]
    load_inputs: Callable[[Spec], Mapping[str, Path | Tensors | bytes]] = _no_inputs
    results: Callable[[FinishedRun], Results] = _no_results
    preparation: Callable[[Spec], Mapping[str, Mapping[str, Json]]] = _no_preparation
    checkpoints: Callable[[Strategy], Mapping[str, Model]] = _no_checkpoints
    detects_stragglers: bool = False
    resolved: Callable[[Spec], Spec] = _unchanged
    warnings: Callable[[Strategy], Sequence[WarningText]] = _no_warnings
    children: Callable[[Spec, Strategy], ChildSource | None] = _no_children
    result_modules: Sequence[str] = ()
    _: KW_ONLY
    notices: Callable[[Spec], Iterable[WarningText]] = _no_notices
    describe_method: Callable[[Spec, Outcome], str] = _no_method
    processes: Callable[[Spec], Processes] = describe_processes
    profile: Callable[[Spec], RunProfile] = build_task_profile
    keeps_source_models: bool = False
    resolved_keys: Sequence[str] = ()
    members: DescribeMembers | None = None
    validate: Callable[[Spec], Iterator[Violation]]
    preflight: Callable[[Spec, Context | None], Iterator[Violation]]
    dry_run: Callable[[Spec], StageDryRun | None]


def plan_evaluation(spec: Spec, local: LocalTask) -> Pairs:
    """Return the plan of a verb that only evaluates models: the sizes of the validation and test splits."""
    parts = [f"{local.samples(split):,} {split}" for split in (Split.VALIDATION, Split.TEST)]
    return [("evaluated on", f"{' and '.join(parts)} samples")]
