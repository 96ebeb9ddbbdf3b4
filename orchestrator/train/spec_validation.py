"""Validation rules for the `train` section."""

from __future__ import annotations

from collections.abc import Iterator

from ripieno.orchestrator.engine.core.quorum_config_requirements import Need
from ripieno.orchestrator.engine.spaces.trial_score import infer_direction
from ripieno.orchestrator.spec.gradient_exchange_selection import find_central_option, find_collective_option
from ripieno.orchestrator.spec.quorum_options import list_quorums_without
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.train_section import Best, Train
from ripieno.orchestrator.spec.validation.distributed_backend_rules import validate_trainer
from ripieno.orchestrator.spec.validation.shared_section_rules import locate_max_workers
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys, reject
from ripieno.orchestrator.train.backup_workers.dynamic_backup_workers import Dynamic

PER_ROUND: Keys = ("train", "gradients_per_round")
ELASTIC: Keys = ("train", "elastic_batch")
BALANCE: Keys = ("train", "balance")

BALANCED_PARTS = 8
"""The number of gradients per worker and step that is suggested for train.balance."""


def validate_train(spec: Spec) -> Iterator[Violation]:
    train = spec.train
    assert train is not None
    if (k := train.quorum.results or 0) > (n := train.max_results):
        limit_keys = PER_ROUND if train.fixed_gradients else locate_max_workers(spec)
        fix = f"Use k <= {n} or {format_keys(limit_keys[1:])} >= {k}."
        why = f"is {k} but {format_keys(limit_keys)} is {n}, so no round could finish. {fix}"
        yield reject(("train", "quorum", train.quorum.name, "k"), why, limit_keys)
    if train.continues is not None and (train.start is not None or train.has_local_optimizer):
        other = "start" if train.start is not None else "local_steps" if train.local_steps > 1 else "trainer"
        why = (
            f"restores weights and optimizer state, which conflicts with train.{other}. Remove train.continues or "
            f"train.{other}."
        )
        yield reject(("train", "continues"), why, ("train", other))
    if train.clip_value is not None and train.clip_norm is not None and train.trainer and not train.has_local_optimizer:
        why = "cannot be combined with train.clip_norm when several workers use train.trainer. Remove one of them."
        yield reject(("train", "clip_value"), why, ("train", "clip_norm"))
    if train.quorum.name == "dynamic" and train.quorum.options.aim == "loss" and train.wait_for_retries:
        why = "cannot be combined with `aim: loss`, which discards most gradients. Remove train.wait_for_retries."
        yield reject(("train", "wait_for_retries"), why, ("train", "quorum"))
    yield from _validate_balance(train)
    yield from _validate_fixed_batch(spec, train)
    yield from _validate_micro_batches(train)
    yield from _validate_interrupt(train)
    yield from _validate_local_steps(train)
    yield from _validate_overlap(train)
    yield from _validate_compression(train)
    yield from _validate_exchange(spec, train)
    yield from _validate_audit(spec, train)
    yield from validate_trainer(spec, train)
    stopping, best = train.early_stopping, train.checkpoints.best
    if stopping is not None and best is not None and _describe_criterion(stopping) != _describe_criterion(best):
        why = (
            f"uses {_describe_criterion(best)}, but train.early_stopping uses {_describe_criterion(stopping)}. Use the "
            "same metric and mode for both."
        )
        yield reject(("train", "checkpoints", "best"), why, ("train", "early_stopping"))


def count_balanced_parts(batch_size: int, limit: int = BALANCED_PARTS) -> int:
    """Return the largest number of equal parts, up to `limit`, into which a batch divides."""
    return max(count for count in range(1, max(limit, 1) + 1) if batch_size % count == 0)


def _validate_balance(train: Train) -> Iterator[Violation]:
    if not train.balance:
        return
    workers = train.max_worker_count
    if train.gradients_per_round is None:
        parts = count_balanced_parts(train.batch_size)
        size = train.batch_size // parts
        gradients = workers * (parts if parts > 1 else BALANCED_PARTS)
        why = (
            "moves whole gradients between workers, so it needs several for each worker in a step. Set "
            f"train.gradients_per_round: {gradients} and train.batch_size: {size}, for a global batch of "
            f"{gradients * size:,}."
        )
        yield reject(BALANCE, why, PER_ROUND)
    if train.quorum.name not in ("full", "dynamic"):
        why = f"is {train.quorum.name}, but with train.balance a step uses all its gradients. Use dynamic or full."
        yield reject(("train", "quorum"), why, BALANCE)


def _validate_fixed_batch(spec: Spec, train: Train) -> Iterator[Violation]:
    if not train.fixed_gradients:
        return
    related = PER_ROUND if train.gradients_per_round is not None else ELASTIC
    central = ("train", "exchange") if train.exchange == "central" else (find_central_option(spec) or [()])[0]
    if central and (keys := find_collective_option(spec)):
        why = (
            f"needs an all-reduce when {format_keys(related)} is set, but because of {format_keys(central)}, gradients "
            f"are averaged in one central process. Remove {format_keys(keys)} or {format_keys(central)}."
        )
        yield reject(keys, why, related, central)
    if train.replaces_stalled and train.quorum.policy() != Dynamic():
        why = f"has options for choosing the number of gradients, which {format_keys(related)} fixes. Remove them."
        yield reject(("train", "quorum"), why, related)
    if Need.ONE_EACH in train.quorum.needs and not train.replaces_stalled:
        why = (
            f"is {train.quorum.name}, which assumes one gradient per worker, but with {format_keys(related)} a worker "
            f"may compute several gradients per step. Use {list_quorums_without(*train.unmet_needs)}."
        )
        yield reject(("train", "quorum"), why, related)
    if train.has_local_optimizer:
        why = (
            "needs one optimizer for all workers, but with "
            f"train.{'local_steps' if train.local_steps > 1 else 'trainer'} each worker runs its own optimizer. "
            f"Remove {format_keys(related)} or train.{'local_steps' if train.local_steps > 1 else 'trainer'}."
        )
        yield reject(related, why, ("train", "local_steps" if train.local_steps > 1 else "trainer"))
    if (workers := train.max_worker_count) > (limit := train.max_results):
        why = f"is {workers}, but at most {limit} workers compute a gradient in each step, so the rest would be idle."
        yield reject(locate_max_workers(spec), f"{why} Use at most {limit} workers.", related)
    if train.compression is not None:
        why = (
            f"is {train.compression.name}, which needs exactly one gradient from each worker per step, but with "
            f"{format_keys(related)} a worker may compute several or none. Remove train.compression or "
            f"{format_keys(related)}."
        )
        yield reject(("train", "compression"), why, related)
    if train.elastic_batch is not None:
        yield from _validate_elastic_batch(train, train.elastic_batch.max)


def _validate_elastic_batch(train: Train, limit: int) -> Iterator[Violation]:
    if train.max_results == train.fixed_gradients:
        batch = train.fixed_gradients * train.batch_size
        why = (
            f"is {limit}, but the global batch size is already {batch}, so it has no room to grow when workers join. "
            f"Use at least {batch + train.batch_size}."
        )
        yield reject((*ELASTIC, "max"), why, PER_ROUND)
    if train.quorum.name != "full":
        why = (
            f"is {train.quorum.name}, but train.elastic_batch needs the gradients of all workers in each step. Set "
            "train.quorum to full (wait for all workers)."
        )
        yield reject(("train", "quorum"), why, ELASTIC)
    if train.learning_rate_rule != "constant":
        why = (
            f"is {train.learning_rate_rule}, but train.elastic_batch already scales the learning rate. Remove "
            "train.learning_rate_rule or train.elastic_batch."
        )
        yield reject(("train", "learning_rate_rule"), why, ELASTIC)


def _describe_criterion(best: Best) -> str:
    return f"{best.mode or infer_direction(best.metric) or 'some'} {best.metric}"


def _validate_micro_batches(train: Train) -> Iterator[Violation]:
    size, whole = train.micro_batch_size, train.batch_size
    if size is not None and size > whole:
        why = f"is {size}, which exceeds train.batch_size ({whole}). Use at most {whole}."
        yield reject(("train", "micro_batch_size"), why, ("train", "batch_size"))


def _validate_interrupt(train: Train) -> Iterator[Violation]:
    size, whole = train.micro_batch_size, train.batch_size
    if train.late != "interrupt":
        return
    if train.local_steps == 1 and (size is None or size >= whole):
        why = (
            "is interrupt, which cancels a late worker's computation between micro-batches, but there is only one "
            f"micro-batch. Set train.micro_batch_size below {whole}, or set train.late to drop."
        )
        yield reject(("train", "late"), why, ("train", "micro_batch_size"))
    if Need.LATE in train.quorum.needs:
        why = (
            f"is {train.quorum.name}, which needs the arrival times of late gradients, but `train.late: interrupt` "
            f"cancels those gradients. Use {list_quorums_without(*train.unmet_needs)}, or set train.late to drop."
        )
        yield reject(("train", "quorum"), why, ("train", "late"))


def _validate_compression(train: Train) -> Iterator[Violation]:
    if train.compression is None or not train.compression.delays:
        return
    keys, stepping = ("outer_optimizer", train.outer) if train.has_local_optimizer else ("optimizer", train.optimizer)
    if stepping.name.lower() != "sgd" or stepping.options.get("momentum"):
        name = train.compression.name
        why = (
            f"must be plain SGD: {name} compression holds back most gradient elements for many steps and then sends "
            "their sum, so momentum would make training overshoot. Use sgd without momentum, with a learning rate of "
            "lr / (1 - momentum)"
        )
        fix = (
            "."
            if train.has_local_optimizer
            else f", or set train.local_steps above 1, or use a compression method other than {name}."
        )
        yield reject(("train", keys), why + fix, ("train", "compression"))


def _validate_exchange(spec: Spec, train: Train) -> Iterator[Violation]:
    option, dtype = find_central_option(spec), train.exchange_dtype
    if option and train.exchange == "collective":
        why = (
            f"is collective, but {format_keys(option[0])} needs the central exchange (one process averages all "
            f"gradients): {option[1]}. Set train.exchange to auto or central."
        )
        yield reject(("train", "exchange"), why, option[0])
    elif dtype != "int32" and (option or train.exchange == "central"):
        other = option[0] if option else ("train", "exchange")
        why = (
            f"is {dtype}, which applies only to an all-reduce, but because of {format_keys(other)}, gradients are "
            "averaged in one central process."
        )
        yield reject(("train", "exchange_dtype"), f"{why} Remove train.exchange_dtype or {format_keys(other)}.", other)


def _validate_audit(spec: Spec, train: Train) -> Iterator[Violation]:
    if train.audit_every is not None and train.max_worker_count < 2:
        why = "compares the gradients of several workers, but the run has only one. Use at least 2 workers."
        yield reject(("train", "audit_every"), why, locate_max_workers(spec))
    if train.audit_every is not None and spec.determinism != "strict":
        why = f"compares gradients bit for bit, but deterministic is {spec.deterministic}. Use deterministic: strict."
        yield reject(("train", "audit_every"), why, ("deterministic",))


def _validate_overlap(train: Train) -> Iterator[Violation]:
    if not train.overlap:
        return
    if train.local_steps == 1:
        why = (
            "overlaps communication with local steps, but train.local_steps is 1. Use train.local_steps > 1, or "
            "remove train.overlap."
        )
        yield reject(("train", "overlap"), why, ("train", "local_steps"))
    elif train.quorum.name != "full" and Need.PARTS not in train.quorum.needs:
        why = (
            f"is {train.quorum.name}, which drops late workers' results, but train.overlap needs a result from every "
            "worker. Set train.quorum to full (wait for all workers) or bell (slow workers send the local steps that "
            "they have finished)."
        )
        yield reject(("train", "quorum"), why, ("train", "overlap"))


def _validate_local_steps(train: Train) -> Iterator[Violation]:
    steps = ("train", "local_steps")
    if Need.PARTS in train.quorum.needs and not train.has_local_optimizer:
        why = (
            f"is {train.quorum.name}, which lets slow workers stop partway through their local steps, but "
            f"train.local_steps is 1. Use {list_quorums_without(*train.unmet_needs)}, or train.local_steps > 1."
        )
        yield reject(("train", "quorum"), why, steps)
    if train.outer_optimizer is not None and not train.has_local_optimizer:
        why = (
            "applies only to local steps, but train.local_steps is 1. Use train.local_steps > 1, or remove "
            "train.outer_optimizer."
        )
        yield reject(("train", "outer_optimizer"), why, steps)
    if train.has_local_optimizer and train.learning_rate_rule == "knee":
        why = (
            "is knee, which is not supported when each worker runs its own optimizer (train.local_steps or "
            "train.trainer). Use `constant` or `proportional`."
        )
        yield reject(("train", "learning_rate_rule"), why, steps)
    if train.has_local_optimizer and train.trainer is not None and train.learning_rate_plateau is not None:
        why = (
            f"is not supported when {train.trainer.name} runs the optimizer. Use train.learning_rate_schedule instead."
        )
        yield reject(("train", "learning_rate_plateau"), why, ("train", "trainer"))
    single = train.max_worker_count == 1  # a single worker's quorum has nothing to decide
    if (
        train.has_local_optimizer
        and not single
        and Need.GRADIENTS in train.quorum.needs
        and train.optimizer.name.lower() != "sgd"
    ):
        why = (
            f"is {train.quorum.name}, which estimates gradients from each worker's weight change. That works only "
            f"with SGD, but train.optimizer is {train.optimizer.name}. Use {list_quorums_without(Need.GRADIENTS)}, or "
            "set train.optimizer.name to sgd."
        )
        yield reject(("train", "quorum"), why, ("train", "optimizer"))
