"""Preflight checks of `train`: optimizers, the learning rate schedule and initial weights."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.storage.run_folder import SHARED_ROOT_VARIABLE
from ripieno.orchestrator.runtime.strategy.batch_assignment import UNBOUNDED, Blocks, count_blocks_per_epoch
from ripieno.orchestrator.runtime.strategy.learning_rate_scaling import count_schedule_steps
from ripieno.orchestrator.runtime.verb.check_initial_weights import check_start, find_interface_error
from ripieno.orchestrator.runtime.verb.check_optimizer import check_optimizer_section, check_scheduler
from ripieno.orchestrator.runtime.verb.verb_interface import StageDryRun, get_distributed_trainer
from ripieno.orchestrator.spec.shared_sections import ByMetric, Optimizer
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.train_section import Schedule, Train
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, reject
from ripieno.trainers.tasks.dataset_splits import Split

if TYPE_CHECKING:
    from ripieno.orchestrator.runtime.models.final_checkpoint import FinalCheckpoint
    from ripieno.trainers import Context


def check_train(spec: Spec, context: Context | None) -> Iterator[Violation]:
    """Run the preflight checks of `train`. Cost: loads the training data if there is a schedule to step through."""
    assert spec.train is not None
    train = spec.train
    if train.quorum.name == "dynamic" and train.waits_for_retries and train.quorum.options.model_dump()["loss_floor"]:
        Warn.UNUSED.log(
            "warning: train.quorum.dynamic.loss_floor has no effect while steps wait for retries. Remove it, or set "
            "train.wait_for_retries: false."
        )
    yield from check_optimizer_section(("train", "optimizer"), train.optimizer)
    if train.outer_optimizer is not None:
        yield from check_optimizer_section(("train", "outer_optimizer"), train.outer_optimizer)
    if train.learning_rate_schedule is not None:
        steps = 0 if context is None else _count_scheduler_steps(train, train.learning_rate_schedule, context)
        yield from check_scheduler("train", train.learning_rate_schedule, train.optimizer, steps)
    if train.start is not None:
        yield from check_start(spec, train.start, context)
    if train.continues is not None:
        yield from _check_continues(spec, train, train.continues, context)


def _check_continues(spec: Spec, train: Train, run: str, context: Context | None) -> Iterator[Violation]:
    """Check `train.continues`. Cost: reads that run's weights and optimizer state once."""
    from ripieno.orchestrator.errors import BadInput
    from ripieno.orchestrator.runtime.models.final_checkpoint import load_final_checkpoint

    keys: Keys = ("train", "continues")
    try:
        before = load_final_checkpoint(run, Path(spec.state))
    except BadInput as error:
        yield reject(keys, f"{str(error).rstrip('.')}.")
        return
    must_match = {"model": train.model, "frozen": train.frozen, "optimizer.name": train.optimizer.name.lower()}
    previous = {
        "model": before.spec["train"]["model"],
        "frozen": before.spec["train"].get("frozen", []),
        "optimizer.name": before.spec["train"]["optimizer"]["name"].lower(),
    }
    for name, current in must_match.items():
        if previous[name] != current:
            why = (
                f"is {before.run}, a run with train.{name} = {previous[name]}, but this spec has {current}. Use the "
                "same value as that run."
            )
            yield reject(keys, why, ("train", *name.split(".")))
    if train.epochs <= before.epoch:
        why = (
            f"is {train.epochs:g}, but {before.run} has already trained {before.epoch:.4g} epochs. Raise "
            "train.epochs, which counts the epochs of both runs."
        )
        yield reject(("train", "epochs"), why, keys)
    if train.max_steps is not None and train.max_steps <= (steps := before.state["step"]):
        why = (
            f"is {train.max_steps:,}, but {before.run} has already taken {steps:,} steps. Raise "
            "train.max_steps, which counts the steps of both runs."
        )
        yield reject(("train", "max_steps"), why, keys)
    if context is not None and previous == must_match:
        if why := find_interface_error(before.origin, train.build_arguments, context):
            yield reject(keys, why, ("task",))
        yield from _check_optimizer_state(train, before, context)


def _check_optimizer_state(train: Train, before: FinalCheckpoint, context: Context) -> Iterator[Violation]:
    """Check that the optimizer can step from the earlier run's state, if options other than `lr` have changed."""
    from ripieno.trainers.errors import TrainersError
    from ripieno.trainers.hooks.step_hooks import strip_memory
    from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

    old, new = Optimizer.model_validate(before.spec["train"]["optimizer"]).settings, train.optimizer.settings
    if not (changed := sorted(key for key in {*old, *new} - {"name", "lr"} if old.get(key) != new.get(key))):
        return
    try:
        stepper = context.stepper(train.build_arguments, new)
    except TrainersError:  # reported elsewhere
        return
    weights = before.weights[PARAMETERS].clone()
    try:
        stepper.step(weights, weights.new_full(weights.shape, 1e-3), strip_memory(before.optimizer))
    except Exception:  # a missing entry of its state can make an optimizer raise anything
        options = ", ".join(f"{key} from {old.get(key, 'default')} to {new.get(key, 'default')}" for key in changed)
        why = (
            f"changes {options}, so the saved optimizer state of {before.run} cannot be used. Undo the change, or use "
            "train.start to load only the weights."
        )
        yield reject(("train", "optimizer"), why, ("train", "continues"))


def _count_scheduler_steps(train: Train, schedule: Schedule, context: Context) -> int:
    """Return the planned number of scheduler steps, which the quorum does not change."""
    try:
        samples = context.samples(Split.TRAIN)
    except Exception, SystemExit:  # reported elsewhere
        return 0
    if not samples:
        return 0
    per_epoch = count_blocks_per_epoch(samples, train.batch_size, train.drop_last)
    at_once = train.local_steps * (train.fixed_gradients or train.max_worker_count)
    blocks = min(Blocks(per_epoch).count_in_epochs(train.epochs), (train.max_steps or UNBOUNDED) * at_once)
    return count_schedule_steps(schedule.per, blocks, per_epoch, at_once) - 1


def plan_dry_run(spec: Spec) -> StageDryRun:
    """Plan the dry run of `train`."""
    from ripieno.trainers.dry_run import DryRunPlan

    assert spec.train is not None
    train = spec.train
    optimizers = {
        "optimizer": train.optimizer,
        **({"outer_optimizer": train.outer} if train.has_local_optimizer else {}),
    }
    best: dict[Keys, ByMetric | None] = {
        ("train", "early_stopping"): train.early_stopping,
        ("train", "checkpoints", "best"): train.checkpoints.best,
        ("train", "learning_rate_plateau"): train.learning_rate_plateau,
    }
    metrics = tuple((keys, chosen) for keys, chosen in best.items() if chosen is not None)
    plan = DryRunPlan(
        model=train.build_arguments,
        trained_splits=(Split.TRAIN,),
        batch_size=train.micro_batch_size or train.batch_size,
        precision=train.precision,
        separate_aggregator=not train.has_local_optimizer,
        offloaded=0 if train.trainer is None else train.trainer.offloaded_copies,
        on_disk=spec.compute.shards_weights and bool(os.environ.get(SHARED_ROOT_VARIABLE)),
        trainer=get_distributed_trainer(spec),
        balances=train.balance or train.rebatch,
        rebatch="train.rebatch" if train.rebatch else "",
        optimizers={name: optimizer.settings for name, optimizer in optimizers.items()},
    )
    return StageDryRun(plan, {name: ("train", name) for name in optimizers}, metrics)
