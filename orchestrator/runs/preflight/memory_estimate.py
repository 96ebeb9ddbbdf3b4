"""The peak memory of a run's workers and engine, as `--check` estimates it. It counts tensors, and no libraries."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import ceil, inf
from typing import TYPE_CHECKING, NamedTuple

from ripieno.orchestrator.engine.tensor_store.memory_budget import KEPT_SHARE, find_limit_bytes
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.gradient_exchange_selection import choose_exchange
from ripieno.orchestrator.spec.memory_overrides import get_training_loop
from ripieno.trainers.merging import describe_bytes

if TYPE_CHECKING:
    from ripieno.trainers.dry_run.memory_profile import MemoryProfile

STEP_COPIES = 2
"""Copies of the trainable weights during an optimizer step: the gradient, and its mean or a temporary."""

ENGINE_COPIES = 2
"""Versions of the trainable weights in the engine, beside the optimizer's state and each worker's result."""

SHRINK = (
    "activation_checkpointing: true, a 16-bit precision, shorter samples, a model in bfloat16 or with fewer trainable "
    "parameters, or train.trainer: fsdp on several GPUs"
)


class MemoryEstimate(NamedTuple):
    """The rows for the plan, and why the run cannot fit, or ""."""

    rows: Sequence[tuple[str, str]]
    refusal: str = ""


class _Phase(NamedTuple):
    """Training or evaluation: the spec key of its pass size, that size, and the worker's peak at any size."""

    name: str
    key: str
    size: int
    predict_bytes: Callable[[int], int]
    may_divide: bool = True

    def fit(self, capacity_bytes: float, size: int, first_half: float = inf) -> int:
        """Return the size at which a worker stops halving."""
        while size > 1 and self.predict_bytes(size) > capacity_bytes:
            size = int(min(ceil(size / 2), first_half))
        return size


def estimate_memory(
    spec: Spec, profile: MemoryProfile, batch_size: int, gpu_bytes: int, host_bytes: int
) -> MemoryEstimate:
    """Estimate the first stage's peaks, and compare the worker's with its device.

    Args:
        batch_size: The samples of a training pass that is not divided further.
        gpu_bytes: The memory of a worker's GPU; 0 if it has none, or if that is unknown.
        host_bytes: The memory of its machine, or 0.
    """
    engine_row = "engine memory", _describe_engine(spec, profile)
    if spec.trainer or spec.served:
        return MemoryEstimate(
            [("worker memory", f"not estimated for {'sites' if spec.served else 'a trainer'}"), engine_row]
        )
    has_gpu = spec.resources.per_worker.gpu > 0
    capacity_bytes = (gpu_bytes if has_gpu else host_bytes) or inf
    phases, sizes = _list_phases(spec, profile, batch_size), list[int]()
    for phase in phases:  # as in `BatchDivision`
        sizes.append(phase.fit(capacity_bytes, phase.size, sizes[0] if sizes else inf))
    peaks = [phase.predict_bytes(size) for phase, size in zip(phases, sizes, strict=True)]
    peak_bytes = max(peaks, default=_count_resident_bytes(spec, profile))
    device = "GPU" if has_gpu else "machine"
    if peak_bytes > capacity_bytes:
        needs = f"a worker needs about {describe_bytes(peak_bytes)} even for one sample at a time"
        return MemoryEstimate([], f"{needs}, but its {device} has {describe_bytes(int(capacity_bytes))}. Use {SHRINK}.")
    for phase, size in zip(phases, sizes, strict=True):
        is_too_large = phase.predict_bytes(phase.size) > capacity_bytes
        if is_too_large and not (has_gpu and phase.may_divide):  # Linux ends a process instead of raising an error
            needs = f"a worker needs about {describe_bytes(phase.predict_bytes(phase.size))} for {phase.name}"
            has = f"its {device} has {describe_bytes(int(capacity_bytes))}"
            return MemoryEstimate(
                [], f"{needs} on {phase.size:,} samples at a time, but {has}. Set {phase.key} to {size}."
            )
    text = f"about {describe_bytes(peak_bytes)} of tensors"
    if has_gpu:
        text += f" on a GPU of {describe_bytes(gpu_bytes)}" if gpu_bytes else " on its GPU, whose size is unknown"
    for phase, size in zip(phases, sizes, strict=True):
        if size < phase.size:
            text += f"; {phase.name} in passes of {size:,}"
    if profile.problem:
        text += f"; activations are left out, because a pass without weights raised {profile.problem}"
    elif not phases:
        text += ", without activations"
    return MemoryEstimate([("worker memory", text), engine_row])


def _steps_on_worker(spec: Spec) -> bool:
    if spec.train is None or spec.train.has_local_optimizer:
        return True
    path = choose_exchange(spec).path
    return path == "collective" or (path == "auto" and spec.train.max_worker_count == 1)


def _count_resident_bytes(spec: Spec, profile: MemoryProfile) -> int:
    return profile.fixed_bytes + profile.trained_bytes + profile.optimizer_bytes * _steps_on_worker(spec)


def _list_phases(spec: Spec, profile: MemoryProfile, batch_size: int) -> list[_Phase]:
    resident_bytes, copy_bytes = _count_resident_bytes(spec, profile), profile.trained_bytes
    loop, phases = get_training_loop(spec), []
    if (training := profile.training) is not None:
        whole = loop.batch_size if loop else batch_size

        def predict_training(size: int) -> int:
            accumulated_bytes = copy_bytes * (size < whole)
            return resident_bytes + max(training.predict_peak_bytes(size) + accumulated_bytes, STEP_COPIES * copy_bytes)

        may_divide = loop is None or (loop.micro_batch_size or 0) < whole
        phases.append(
            _Phase("training", "micro_batch_size", min(batch_size, training.samples), predict_training, may_divide)
        )
    if (evaluation := profile.evaluation) is not None:

        def predict_evaluation(size: int) -> int:
            return resident_bytes + copy_bytes + evaluation.predict_peak_bytes(size)

        size = min(spec.evaluation_batch_size, evaluation.samples)
        phases.append(_Phase("evaluation", "evaluation_batch_size", size, predict_evaluation))
    return phases


def _describe_engine(spec: Spec, profile: MemoryProfile) -> str:
    """Describe the engine's peak. An all-reduce keeps the gradients on its workers, but sends snapshots."""
    copy_bytes, state_bytes = profile.trained_bytes, profile.optimizer_bytes
    held_bytes, workers = ENGINE_COPIES * copy_bytes, spec.section.max_worker_count
    if spec.train is not None and choose_exchange(spec).path == "collective":
        snapshot = describe_bytes(held_bytes + copy_bytes + 2 * state_bytes)
        return f"about {describe_bytes(held_bytes + state_bytes)} of tensors, and {snapshot} during a snapshot"
    if spec.train is not None:  # a snapshot has the optimizer's state beside its previous version
        held_bytes += 2 * state_bytes + workers * copy_bytes
    elif spec.search is not None:
        trial_bytes = copy_bytes + state_bytes
        paused_bytes = _count_budgeted_bytes(workers, max(copy_bytes, state_bytes), spec.search.trials)
        continued_bytes = trial_bytes if trial_bytes <= paused_bytes else 0  # otherwise it is read from the disk
        held_bytes += paused_bytes + workers * (trial_bytes + continued_bytes)
    elif spec.federate is not None:
        clients = spec.federate.clients if isinstance(spec.federate.clients, int) else inf
        held_bytes += workers * copy_bytes + _count_budgeted_bytes(None, copy_bytes, clients)
    else:
        held_bytes += workers * copy_bytes + _count_budgeted_bytes(workers, copy_bytes) * (spec.merge is not None)
    return f"about {describe_bytes(held_bytes)} of tensors"


def _count_budgeted_bytes(workers: int | None, value_bytes: int, values: float = inf) -> int:
    """Return the bytes that stay in the engine's `MemoryBudget`, if no worker is using this many values."""
    fitting = KEPT_SHARE * find_limit_bytes(workers, value_bytes) // max(1, value_bytes)
    return int(min(fitting, values)) * value_bytes
