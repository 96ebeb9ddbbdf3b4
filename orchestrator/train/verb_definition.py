"""The `train` verb."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import ceil, nan
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ripieno._shared.warning_kinds import Warn, WarningText, make_declared_row
from ripieno.orchestrator.engine.core.engine_interfaces import Quorum, Strategy
from ripieno.orchestrator.engine.core.messages import AGGREGATOR, WORKER, Json, Late, Model
from ripieno.orchestrator.engine.core.quorum_config_requirements import Need
from ripieno.orchestrator.records.stored_specs import parse_stored
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runtime.result_files.result_writer_interface import FinishedRun, Pairs, Results
from ripieno.orchestrator.runtime.strategy.batch_assignment import count_blocks_per_epoch
from ripieno.orchestrator.runtime.strategy.progress_bar_goal import Goal
from ripieno.orchestrator.runtime.verb.initial_weights import locate_start, resolve_start
from ripieno.orchestrator.runtime.verb.run_profile import RunProfile
from ripieno.orchestrator.runtime.verb.verb_interface import Verb
from ripieno.orchestrator.spec import Spec, Train
from ripieno.orchestrator.spec.distributed_backend_options import count_ranks
from ripieno.orchestrator.spec.gradient_exchange_selection import (
    IN_PLACE_PARAMETERS,
    choose_exchange,
    find_collective_option,
    has_single_worker,
)
from ripieno.orchestrator.spec.train_section import MAX_EPOCHS
from ripieno.orchestrator.text_formatting import format_amount, format_count
from ripieno.orchestrator.train.backup_workers.dynamic_backup_workers import Dynamic
from ripieno.orchestrator.train.backup_workers.fixed_batch_deadline import FixedBatchDeadline
from ripieno.orchestrator.train.preflight_checks import check_train, plan_dry_run
from ripieno.orchestrator.train.spec_validation import validate_train
from ripieno.orchestrator.train.strategy import (
    Checkpoints,
    Collective,
    EarlyStopping,
    GlobalBatch,
    Lawa,
    LearningRate,
    LocalSteps,
    OnPlateau,
    SyncTraining,
    SyncTrainingSettings,
)
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.training.training_loop_options import StepOptions, TrainOptions, encode_options

if TYPE_CHECKING:
    from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
    from ripieno.trainers import Tensors

LATE = {"drop": "dropped", "interrupt": "interrupted"}
SHOWN_WARNINGS, SHOWN_SIZES = 3, 4


def _get_section(spec: Spec) -> Train:
    assert spec.train is not None
    return spec.train


def _build_strategy(spec: Spec) -> SyncTraining:
    train, settings, path = _get_section(spec), _build_settings(spec), choose_exchange(spec).path
    if path == "central":
        return SyncTraining(settings)
    has_backups = train.quorum.name != "full" and train.quorum.results != train.max_results
    collective = Collective(
        always=path == "collective",
        required=train.exchange == "collective" or find_collective_option(spec) is not None,
        dtype=train.exchange_dtype,
        exact=spec.exact,
        snapshot_s=spec.times.snapshot_s,
        min_workers=train.min_worker_count,
        in_place_parameters=IN_PLACE_PARAMETERS,
        skips_stalled=has_backups,
        replaces_stalled=train.replaces_stalled,
        quorum=train.quorum.name,
        quorum_options=train.quorum.options.model_dump(),
        seed=spec.seed,
        hard_deadline_s=spec.times.hard_deadline_s,
        audit_every=train.audit_every,
        balances=train.balance,
    )
    return SyncTraining(settings, collective)


def _build_settings(spec: Spec) -> SyncTrainingSettings:
    train = _get_section(spec)
    local = None
    if train.has_local_optimizer:
        local = LocalSteps(train.local_steps, train.outer.settings)
    schedule = train.learning_rate_schedule
    stopping, checkpoints = train.early_stopping, train.checkpoints
    best = stopping or checkpoints.best
    average = train.average
    step, options = encode_options(train, StepOptions), encode_options(train, TrainOptions)
    waits_for_retries = train.waits_for_retries
    decides_by_timings = waits_for_retries and isinstance(train.quorum.policy(), Dynamic)
    return SyncTrainingSettings(
        batch_size=train.batch_size,
        drop_last=train.drop_last,
        epochs=train.epochs,
        optimizer=train.optimizer.settings,
        workers=train.fixed_gradients or train.max_worker_count,
        shared=GlobalBatch(train.fixed_gradients, train.max_results) if train.fixed_gradients else None,
        step=step,
        model=train.build_arguments,
        evaluate_every=train.evaluate_every.model_dump(),
        gradient_statistics=Need.GRADIENTS in train.quorum.needs and not train.replaces_stalled,
        statistics_every=getattr(train.quorum.policy(), "statistics_every", 1),
        needs_variance=not decides_by_timings,
        rough_norms=not train.fixed_gradients,
        prefetch=spec.compute.loader.depth,
        backward={name: value for name, value in options.items() if name not in (*step, "batch_size", "drop_last")},
        late=Late(train.late),
        learning_rate=LearningRate(
            train.learning_rate_rule,
            None if schedule is None else {"name": schedule.name, **schedule.options},
            "round" if schedule is None else schedule.per,
            _build_plateau(train),
        ),
        local=local,
        ema=average.ema.decay if average and average.ema else None,
        lawa=Lawa(average.lawa.checkpoints, average.lawa.every.model_dump()) if average and average.lawa else None,
        best=(best.metric, best.direction) if best else None,
        stopping=EarlyStopping(stopping.patience, stopping.min_delta) if stopping else None,
        started=train.start is not None,
        continues=train.continues is not None,
        trainer=_encode_trainer(spec),
        compression=train.compression.settings if train.compression else None,
        checkpoints=Checkpoints(checkpoints.every.model_dump() if checkpoints.every else None, checkpoints.keep),
        on_workers=spec.builds_on_workers,
        single_worker=has_single_worker(spec),
        max_steps=train.max_steps,
        overlap=train.overlap,
        waits_for_retries=waits_for_retries,
    )


def _build_plateau(train: Train) -> OnPlateau | None:
    options = train.learning_rate_plateau
    return None if options is None else OnPlateau(**{**options.model_dump(), "mode": options.direction})


def _encode_trainer(spec: Spec) -> dict[str, Json] | None:
    """Return the trainer settings, as `trainers.distributed.backend_config.Training` takes them."""
    train = _get_section(spec)
    if train.trainer is None:
        return None
    return {
        **train.trainer.settings,
        "optimizer": train.optimizer.settings if train.has_local_optimizer else None,
        **encode_options(train if train.has_local_optimizer else StepOptions(), StepOptions),
        "precision": train.precision,
    }


def _build_quorum(spec: Spec) -> Quorum:
    train = _get_section(spec)
    return FixedBatchDeadline() if train.replaces_stalled else train.quorum.policy()


def _get_goal(spec: Spec) -> Goal:
    train = _get_section(spec)
    return Goal("step", train.max_steps, "steps") if train.max_steps else Goal("epoch", train.epochs, "epochs")


def _plan(spec: Spec, local: LocalTask) -> Pairs:
    samples, train, exchange = local.samples(Split.TRAIN), _get_section(spec), choose_exchange(spec)
    total_blocks = ceil(count_blocks_per_epoch(samples, train.batch_size, train.drop_last) / train.local_steps)
    min_steps, max_steps = ceil(total_blocks / train.max_results), ceil(total_blocks / (train.fixed_gradients or 1))
    rounds = f"{'' if min_steps == max_steps else f'{min_steps:,} to '}{format_count(max_steps, 'rounds')}"
    return [
        ("data", f"{format_count(samples, 'samples')}: {format_count(total_blocks, 'gradients')}, {rounds} per epoch"),
        ("exchange", f"{exchange.path}: {exchange.why}"),
    ]


def _describe(spec: Spec) -> Pairs:
    train = _get_section(spec)
    late = "" if Need.PARTS in train.quorum.needs else f", late gradients {LATE[train.late]}"
    limits = [format_count(train.max_steps, "steps")] if train.max_steps else []
    limits += [format_count(train.epochs, "epochs")] if train.epochs < MAX_EPOCHS or not limits else []
    pairs = [
        ("workers", f"{train.workers}, quorum {train.quorum}{late}"),
        ("training", f"{' or '.join(limits)}, batches of {train.batch_size}, {train.optimizer}"),
    ]
    if train.fixed_gradients:
        elastic = train.elastic_batch
        growth = "" if elastic is None else f"; up to {elastic.max:,} samples with enough workers"
        batches = (
            f"{train.fixed_gradients} batches, divided among the workers" if train.fixed_gradients > 1 else "1 batch"
        )
        pairs.append(("per step", f"{batches}{growth}"))
    if train.trainer is not None:
        per_worker = spec.resources.per_worker
        hosts_note = f" on {per_worker.hosts} hosts" if per_worker.hosts > 1 else ""
        pairs.append(("trainer", f"{train.trainer.name}, {count_ranks(per_worker)} processes per worker{hosts_note}"))
    if train.local_steps > 1:
        overlap_note = "; overlapped with the exchange" if train.overlap else ""
        pairs.append(("local steps", f"{train.local_steps}, then {train.outer}{overlap_note}"))
    if train.compression is not None:
        pairs.append(("compression", f"{train.compression}"))
    if train.learning_rate_schedule is not None:
        schedule = train.learning_rate_schedule
        pairs.append(
            ("schedule", f"{schedule.name} ({_format_options(schedule.options)}), stepped each {schedule.per}")
        )
    if train.average is not None:
        pairs.append(("model", f"weight average ({train.average.name})"))
    if train.start is not None:
        pairs.append(("start", f"from the weights of {train.start}"))
    if train.continues is not None:
        pairs.append(("continues", f"from the end of {train.continues}"))
    if (stopping := train.early_stopping) is not None:
        pairs.append(("early stop", f"after {stopping.patience} evaluations without a better {stopping.metric}"))
    return pairs


def _format_options(options: Mapping[str, Any]) -> str:
    return ", ".join(f"{name} {value}" for name, value in options.items())


def _build_preparation(spec: Spec) -> Mapping[str, Mapping[str, Json]]:
    train = _get_section(spec)
    worker: dict[str, Json] = {
        "splits": [Split.TRAIN],
        "same_data": True,
        "model": train.build_arguments,
        "batch_size": train.batch_size,
        "micro_batch_size": train.micro_batch_size,
        "precision": train.precision,
        "optimizer": train.optimizer.settings if train.local_steps > 1 else None,
        **({} if train.trainer is None else {"trainer": _encode_trainer(spec)}),
    }
    if has_single_worker(spec) or (spec.builds_on_workers and choose_exchange(spec).path == "collective"):
        return {WORKER: worker}  # the aggregator builds a model only if it gets work
    stepped_by = train.outer if train.has_local_optimizer else train.optimizer
    return {WORKER: worker, AGGREGATOR: {"model": train.build_arguments, "optimizer": stepped_by.settings}}


def _load_inputs(spec: Spec) -> Mapping[str, Path | Tensors]:
    train = _get_section(spec)
    if train.continues is None:
        return locate_start(spec, train.start)
    from ripieno.orchestrator.runtime.models.final_checkpoint import load_final_checkpoint
    from ripieno.orchestrator.train.continued_training_checkpoint import pack_final_state, warn_about_difference

    checkpoint = load_final_checkpoint(train.continues, Path(spec.state))
    if spec.sparse is not None and spec.sparse.drop:
        warn_about_difference(
            checkpoint.run,
            Warn.AS_WRITTEN,
            "sparse.until is a fraction of both runs together, so the sparsity masks may start changing again",
        )
    return pack_final_state(checkpoint, _build_settings(parse_stored(checkpoint.spec)), _build_settings(spec))


def _get_checkpoints(strategy: Strategy) -> Mapping[str, Model]:
    assert isinstance(strategy, SyncTraining)
    return strategy.checkpoints


def _get_warnings(strategy: Strategy) -> Sequence[WarningText]:
    assert isinstance(strategy, SyncTraining)
    return strategy.state.exchange.warnings


def _summarize_exchange(train: Train, strategy: SyncTraining) -> Pairs:
    """Summarize a collective exchange, and its latest warnings."""
    exchange = strategy.state.exchange
    warnings = [make_declared_row(warning) for warning in exchange.warnings[-SHOWN_WARNINGS:]]
    if exchange.path != "collective":
        return warnings
    members = exchange.members.hosts
    membership = f"{format_count(len(members), 'workers')} on {format_count(len(set(members.values())), 'hosts')}"
    duration = f"{exchange.exchange_s:.3g} s per step for the all-reduce and the optimizer"
    return [
        (
            "exchange",
            f"collective (all-reduce in {train.exchange_dtype}), with {membership} at the end of the run; {duration}",
        ),
        *warnings,
    ]


def _write_results(finished: FinishedRun) -> Results:
    """Summarize the elastic batch sizes, early stopping, the exchange and the lineage of the initial weights."""
    from ripieno.orchestrator.runtime.result_files.model_lineage import build_start_lineage

    strategy, train = finished.strategy, _get_section(finished.spec)
    assert isinstance(strategy, SyncTraining)
    stopped, lineage = (
        _summarize_early_stopping(strategy),
        build_start_lineage(finished, f"run:{train.continues}" if train.continues else train.start),
    )
    rows = [*_summarize_steps(train, strategy), *stopped.rows, *_summarize_exchange(train, strategy)]
    return replace(stopped, rows=rows, tags={**stopped.tags, **lineage.tags}, parents=lineage.parents)


def _summarize_steps(train: Train, strategy: SyncTraining) -> Pairs:
    batches = strategy.state.batches
    if not batches.steps_by_size:
        return []
    if train.elastic_batch is None:
        return [("global batch", _describe_batch_sizes(batches.steps_by_size, train.batch_size))]
    counts = [
        f"{steps:,} with a batch size of {gradients * train.batch_size:,}"
        for gradients, steps in sorted(batches.steps_by_size.items())
    ]
    return [
        (
            "steps",
            f"{', '.join(counts)}; equivalent to an estimated {batches.worth:,.0f} steps with a batch size of "
            f"{train.fixed_gradients * train.batch_size:,}",
        )
    ]


def _describe_batch_sizes(steps_by_size: Mapping[int, int], batch_size: int) -> str:
    sizes = {gradients * batch_size: steps for gradients, steps in sorted(steps_by_size.items())}
    if len(sizes) <= SHOWN_SIZES:
        return ", ".join(f"{size:,} in {format_count(steps, 'steps')}" for size, steps in sizes.items())
    mean = sum(size * steps for size, steps in sizes.items()) / sum(sizes.values())
    return f"{min(sizes):,} to {max(sizes):,}, {mean:,.0f} on average"


def _summarize_early_stopping(strategy: SyncTraining) -> Results:
    kept, best, stopping = strategy.kept, strategy.settings.best, strategy.settings.stopping
    if kept is None or best is None or stopping is None:
        return Results(rows=strategy.state.traffic.rows())
    metric, early = best[0], strategy.stopped_early
    best_value = f"validation {metric} {kept.metrics.get(f'validation_{metric}', nan):.4g}"
    margin_note = f" by more than {stopping.min_delta:g}" if stopping.min_delta else ""
    why = (
        f"yes, because {metric} did not improve{margin_note} in {stopping.patience} consecutive evaluations"
        if early
        else "no"
    )
    tags = {
        "ripieno.stopped_early": str(early).lower(),
        "ripieno.kept_step": str(kept.step),
        "ripieno.kept_epoch": f"{kept.epoch:g}",
    }
    rows = [
        ("stopped early", why),
        ("kept", f"the weights after step {kept.step:,}, epoch {format_amount(kept.epoch)}, {best_value}"),
        *strategy.state.traffic.rows(),
    ]
    return Results(tags=tags, rows=rows)


def _build_profile(spec: Spec) -> RunProfile:
    return RunProfile(gathers=True)


def _describe_method(spec: Spec, outcome: Outcome) -> str:
    return f"quorum {_get_section(spec).quorum}"


TRAIN = Verb(
    _build_strategy,
    _build_quorum,
    _get_goal,
    _plan,
    _describe,
    _load_inputs,
    results=_write_results,
    preparation=_build_preparation,
    checkpoints=_get_checkpoints,
    detects_stragglers=True,
    resolved=resolve_start,
    warnings=_get_warnings,
    profile=_build_profile,
    describe_method=_describe_method,
    validate=validate_train,
    preflight=check_train,
    dry_run=plan_dry_run,
)
