"""The dry run's driver, which finds in seconds the errors that a run would hit after hours."""

from __future__ import annotations

import gc
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec
import torch
from torch import Tensor
from torch.utils.data import Dataset, TensorDataset

from ripieno.trainers.determinism import Determinism, use_determinism
from ripieno.trainers.distributed.backend_config import TrainerSettings
from ripieno.trainers.distributed.rank_control_flow_check import Lockstep
from ripieno.trainers.dry_run import model_and_data_checks
from ripieno.trainers.dry_run.errors import USER_ERRORS, CheckFailed, TooFewSamples, report_user_errors
from ripieno.trainers.dry_run.frozen_cache_report import report_frozen_cache
from ripieno.trainers.dry_run.hook_checks import check_hooks
from ripieno.trainers.dry_run.input_and_report_types import DryRunPlan, Finding, FindingTopic, Metrics
from ripieno.trainers.dry_run.model_and_data_checks import DRY_RUN_SAMPLES, pick_spaced_indices
from ripieno.trainers.dry_run.state_dict_completeness import (
    ModelPair,
    UsedLosses,
    build_model_pair,
    require_no_hidden_state,
)
from ripieno.trainers.errors import FreezePatternUnmatched, ModelUnsupported
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.optimizing.task_optimizer import resolve_optimizer
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import compute_raw_loss, run_batch_backward
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.training.batch_division import is_out_of_memory
from ripieno.trainers.training.epoch_batches import get_block
from ripieno.trainers.training.worker_context import Context

PASSES, SAMPLES = 4, 2


LARGE_MODEL_PARAMETERS = 5_000_000
"""Parameter count above which a pass takes seconds."""


def run_dry_run(
    context: Context, plan: DryRunPlan, mode: Determinism = "strict", *, is_on_workers_device: bool = True
) -> tuple[tuple[Finding, ...], Metrics]:
    """Run one batch of each split. Return the problems found and the available metric names.

    A batch is a few samples spread over the split; if those fail, a batch of the run's own size decides. A large model
    starts with two samples and may use all threads.

    Args:
        mode: Treatment of nondeterministic operations; see `make_deterministic`.
        is_on_workers_device: False leaves a large model to the dry run on a worker's GPU.
    Cost: loads the splits and builds the model twice; one forward and backward pass, one forward pass per split, and
        four more forward passes.
    """
    dry_run = _DryRun(context.for_model(plan.model), plan, torch.get_num_threads(), is_on_workers_device)
    with _use_worker_settings(mode), warnings.catch_warnings(action="ignore"):
        dry_run.run()
    return tuple(dry_run.findings), dry_run.metrics


@dataclass(slots=True)
class _DryRun:
    context: Context
    plan: DryRunPlan
    threads: int  # available to a large model
    is_on_workers_device: bool
    has_model: bool = False
    is_large: bool = False  # see `MAX_MODEL_BYTES`
    sizes: tuple[int, ...] = (DRY_RUN_SAMPLES,)  # batch sizes to try, in order
    findings: list[Finding] = field(default_factory=list)
    metrics: dict[Split, frozenset[str]] = field(default_factory=dict)
    gradient_samples: dict[Split, Tensor] = field(default_factory=dict)  # samples that produced a gradient

    def run(self) -> None:
        samples = {}
        for split in dict.fromkeys((*self.plan.trained_splits, *self.plan.evaluated_splits)):
            with self._record_errors(FindingTopic.TASK):
                samples[split] = model_and_data_checks.count_samples(self.context, split)
        with self._record_errors(FindingTopic.TASK):
            model_and_data_checks.require_same_order(self.context, [split for split in samples if samples[split]])
        self._check_order(samples)
        try:
            used_losses = self._check_model(samples)
        finally:
            if self.is_large:
                self._release_model()
        if used_losses is not None:
            with self._record_errors(FindingTopic.TASK):
                used_losses.require_equal_in_new_model(self.plan)
        if self.has_model:
            self._check_predictions(samples.get(Split.VALIDATION, 0))

    def _check_order(self, samples: Mapping[Split, int]) -> None:
        for split in filter(samples.get, self.plan.trained_splits):
            with self._record_errors(FindingTopic.TASK):
                model_and_data_checks.require_order(self.context, split, samples[split])
                if self.plan.balances:
                    model_and_data_checks.require_costs(self.context)

    def _release_model(self) -> None:
        self.context.release_model()
        gc.collect()

    def _check_model(self, samples: Mapping[Split, int]) -> UsedLosses | None:
        """Run the checks on the used model. For a large one, return the check that needs its memory."""
        trainer = self.plan.trainer and msgspec.convert(self.plan.trainer, TrainerSettings)
        is_sharded = bool(trainer and trainer.shards_weights)  # its ranks check it, and no process could hold it
        may_be_large = self.is_on_workers_device and any(samples.values()) and not is_sharded
        pair = None
        with self._record_errors(FindingTopic.MODEL):
            pair = build_model_pair(self.context, self.plan, may_be_large=may_be_large)
        if pair is None:
            return None
        self.has_model, self.is_large = True, pair.new is None
        self._resolve_optimizers(pair.used)
        if pair.used.layout.parameters >= LARGE_MODEL_PARAMETERS:
            self.sizes = (2, DRY_RUN_SAMPLES)
            torch.set_num_threads(self.threads)
        for split in self.plan.trained_splits:
            if split in samples:
                self._check_training(pair, split, samples[split])
        for split in self.plan.evaluated_splits if not any(finding.raised for finding in self.findings) else ():
            if samples.get(split):  # metrics would repeat an exception from the loss
                self._check_evaluation(pair.used, split)
        checked = [*self.gradient_samples.items()][:1]
        for split, indices in checked if not (self.findings or self.is_large) else ():
            with self._record_errors(FindingTopic.TASK):
                require_no_hidden_state(self.context, pair, split, indices)
        if not self.findings:
            with self._record_errors(FindingTopic.TASK), self.context.evaluation_mode():
                model_and_data_checks.check_model_calls(self.context, self.plan, pair.used, self.metrics)
        if self.plan.optimizers and not self.findings:
            with self._record_errors(FindingTopic.TASK):
                check_hooks(self.context, self.plan, pair, self.gradient_samples)
        if self.plan.rebatch and Split.TRAIN in self.gradient_samples and not self.findings:
            with self._record_errors(FindingTopic.TASK):
                model_and_data_checks.require_cutter(self.context, self.plan, pair.used)
        if self.plan.trainer is not None and Split.TRAIN in self.gradient_samples and not self.findings:
            with self._record_errors(FindingTopic.TRAINER):
                require_lockstep(self.context, pair, self.plan.trainer)
        if self.plan.trained_splits and not self.findings:
            self.context.task._warn_of_differences(pair.used.module.train() if pair.new is None else pair.new)
        if self.plan.reports_cache and Split.TRAIN in self.gradient_samples and not self.findings:
            report_frozen_cache(self.context, self.plan, pair)
        for split, indices in checked if self.is_large and not self.findings else ():
            with self._record_errors(FindingTopic.TASK):
                return UsedLosses(self.context, pair, split, indices)
        return None

    def _check_predictions(self, samples: int) -> None:
        if self.plan.predicts and samples:
            with self._record_errors(FindingTopic.PREDICTIONS):
                model_and_data_checks.check_ensemble_predictions(self.context, self.plan, samples)
        if self.plan.flips and samples:
            with self._record_errors(FindingTopic.NEGATIVE_FLIPS):
                model_and_data_checks.check_classification(self.context, self.plan)

    def _resolve_optimizers(self, model: FlatModel) -> None:
        resolved = {}
        for name, settings in self.plan.optimizers.items():
            with self._record_errors(FindingTopic.OPTIMIZER, name), report_user_errors("the task's optimizer"):
                resolved[name] = resolve_optimizer(self.context.task, model.module, settings)
        self.plan = replace(self.plan, optimizers=resolved)

    def _check_training(self, pair: ModelPair, split: Split, count: int) -> None:
        if not count:
            problem = (
                f"{type(self.context.task).__name__}.data({split}) has no samples to train on; "
                "return a non-empty dataset"
            )
            self.findings.append(Finding(FindingTopic.TASK, problem))
            return
        batch_size = self.plan.batch_size
        attempts = [pick_spaced_indices(self.context.dataset(split), min(size, batch_size)) for size in self.sizes]
        attempts.append(get_block(torch.arange(min(count, batch_size + 2)), 0, batch_size))
        found = len(self.findings)
        with self._record_errors(FindingTopic.TASK):
            model_and_data_checks.require_classes(self.context, pair.used, split, attempts[0])
            require_finite_samples(self.context, pair.used, split)
            self.gradient_samples[split] = _try_in_order(
                attempts,
                lambda indices: model_and_data_checks.take_gradient(self.context, self.plan, pair, split, indices),
            )
        # For a large model, the optimizer's state would be the largest part. Its errors end the run's first step.
        for name, settings in self.plan.optimizers.items() if len(self.findings) == found and not self.is_large else ():
            with self._record_errors(FindingTopic.OPTIMIZER, name):
                model_and_data_checks.take_step(pair.used, settings)
        if (
            self.plan.together
            and split is Split.TRAIN
            and split in self.gradient_samples
            and len(self.findings) == found
        ):
            with self._record_errors(FindingTopic.TOGETHER):
                model_and_data_checks.check_vectorized_pass(self.context, pair, split, self.gradient_samples[split])

    def _check_evaluation(self, model: FlatModel, split: Split) -> None:
        attempts = [
            pick_spaced_indices(self.context.dataset(split), size)
            for size in (*self.sizes, self.context.evaluation_batch)
        ]

        def check_metrics(indices: Tensor) -> frozenset[str]:
            return model_and_data_checks.check_task_metrics(self.context, model, split, indices)

        with self._record_errors(FindingTopic.TASK):
            if type(self.context.task).metrics is Task.metrics:
                model_and_data_checks.require_classes(self.context, model, split, attempts[0])
            if split not in self.plan.trained_splits:
                require_finite_samples(self.context, model, split)
            with suppress(TooFewSamples):
                found = _try_in_order(attempts, check_metrics)
                for larger in attempts[1:] if split is Split.VALIDATION else ():
                    if not self.plan.chosen_by <= found:  # some metrics appear only in some batches
                        found |= check_metrics(larger)
                self.metrics[split] = found

    @contextmanager
    def _record_errors(self, topic: FindingTopic, optimizer: str = "") -> Iterator[None]:
        """Record errors raised inside as findings."""
        try:
            yield
        except FreezePatternUnmatched as unknown:
            self.findings.append(Finding(FindingTopic.FROZEN, str(unknown)))
        except CheckFailed as error:
            if not isinstance(error.__cause__, torch.OutOfMemoryError):  # the run may shard the model, or split batches
                self.findings.append(Finding(topic, error.problem, error.raised, optimizer))


def _try_in_order[T](attempts: Sequence[Tensor], attempt: Callable[[Tensor], T]) -> T:
    """Return the result of the first attempt that succeeds, or raise the last attempt's error."""
    for indices in attempts[:-1]:
        try:
            return attempt(indices)
        except CheckFailed:
            continue
    try:
        return attempt(attempts[-1])
    except CheckFailed as error:
        if not is_out_of_memory(error):
            raise
    try:
        return attempt(attempts[0][:1])  # the run would divide its batches
    except CheckFailed as error:
        if error.raised:  # the task may need more samples
            raise CheckFailed(error.problem) from torch.OutOfMemoryError()
        raise


@contextmanager
def _use_worker_settings(mode: Determinism) -> Iterator[None]:
    """Apply the workers' determinism setting, with one thread, which is enough for a small model."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        with use_determinism(mode):
            yield
    finally:
        torch.set_num_threads(threads)


def require_lockstep(context: Context, pair: ModelPair, trainer: Mapping[str, Any]) -> None:
    """Raise CheckFailed if passes on different samples and random numbers take different paths through the model."""
    model, training, deltas = pair.used, msgspec.convert(trainer, TrainerSettings), set[int]()
    if not (training.shards_weights or training.reduces_during_backward):
        return
    try:
        lockstep = Lockstep(model.module, training)
    except ModelUnsupported as unsupported:
        raise CheckFailed(unsupported.problem) from unsupported
    model.load(pair.first)
    with suppress(*USER_ERRORS), context.randomness():  # such small batches may legitimately fail
        for indices in pick_spaced_indices(context.dataset(Split.TRAIN), PASSES * SAMPLES).split(SAMPLES):
            counts = run_batch_backward(
                context.task, model.module, context.batch(Split.TRAIN, indices), len(indices)
            ).weight
            order_hash = lockstep.pop_order_hash()
            deltas |= {order_hash} if counts else set()
    if len(deltas) > 1:
        raise CheckFailed(lockstep.problem)


def require_finite_samples(context: Context, model: FlatModel, split: Split) -> None:
    """Raise CheckFailed if a NaN or Inf in a TensorDataset makes the loss non-finite.

    Values that the task's loss ignores are allowed.
    Cost: one scan of the data, and a forward pass on a few samples.
    """
    if (found := _find_non_finite(context.dataset(split))) is None:
        return
    sample, value = found
    try:
        with context.evaluation_mode():
            indices = torch.cat([torch.tensor([sample]), pick_spaced_indices(context.dataset(split), DRY_RUN_SAMPLES)])
            batch = context.batch(split, indices)
            loss, weight = compute_raw_loss(context.task, model.module.eval(), batch, len(indices))
            harmless = not weight or bool(torch.as_tensor(loss).isfinite().all())
    except USER_ERRORS:  # the loss check reports this error
        return
    if not harmless:
        raise CheckFailed(
            f"{type(context.task).__name__}.data({split}) has {value} in sample {sample:,}, which makes the loss "
            f"{float(loss)}. Drop such samples or fill in the values"
        )


def _find_non_finite(dataset: Dataset[Any]) -> tuple[int, float] | None:
    """Return the sample index and value of the first NaN or Inf, if any."""
    if type(dataset) is not TensorDataset:
        return None
    for tensor in dataset.tensors:
        if tensor.is_floating_point() and tensor.numel() and not _compute_min_max(tensor).isfinite().all():
            non_finite = ~tensor.isfinite()
            return int(non_finite.nonzero()[0, 0]), float(tensor[non_finite][0])
    return None


def _compute_min_max(tensor: Tensor) -> Tensor:
    """Return the minimum and maximum without allocating. Both are NaN if any element is."""
    return torch.stack(tensor.aminmax())
