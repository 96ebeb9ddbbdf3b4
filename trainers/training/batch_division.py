"""Automatic micro-batches: work that runs out of memory in a pass starts again with passes of half the size.

All passes of a kind in one work item have the same limit, so two numbers are enough to repeat it bit for bit; see
`ripieno._shared.pass_sizes`. A process remembers the sizes for each model, and never raises them again.
`pass_weighting` decides whether such passes give the result of the whole batch. Before anything is divided, the work
starts again without the values that the process keeps on its GPU.

Source: Composer's `device_train_microbatch_size="auto"`.
"""

from __future__ import annotations

import gc
import json
import re
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import ceil
from types import MappingProxyType
from typing import Any, TypeVar

import torch
from torch import nn

from ripieno._shared.pass_sizes import COMPARED, EVALUATION, PASS_SIZES, TRAINING, PassSizes, encode_pass_sizes
from ripieno._shared.warning_kinds import Warn
from ripieno.trainers.errors import BatchDivided, TrainersError
from ripieno.trainers.tensors.kept_values import KeptValues
from ripieno.trainers.training.batch_inspection import find_batch_dependence

T = TypeVar("T")

MAX_MODELS = 64
"""The models whose sizes a process remembers."""

MAX_CAUSES = 20

_ALLOCATION_FAILED = re.compile(
    r"(CUDA|HIP|XPU|MPS|Triton).*out of memory|_ALLOC(ATION)?_FAILED|ERROR_OUT_OF_MEMORY"
    r"|DefaultCPUAllocator: (can't allocate|not enough memory)"
    # cuDNN reports a workspace that does not fit like an unsupported input
    r"|unable to find an engine|Unable to find a valid cuDNN algorithm|CUDNN_STATUS_NOT_SUPPORTED"
)

SAVE_MEMORY = (
    "Set activation_checkpointing: true or a 16-bit precision, use shorter samples, or give the worker more memory"
)


class PassTooLarge(torch.OutOfMemoryError):
    """A pass does not fit in memory, and cannot be divided."""


class DivisionRefused(TrainersError):
    """A batch does not fit in memory, and smaller passes would change the result."""


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an allocation has failed, in torch, in a library that it calls, or in Python."""
    return _find_failed_allocation(error) is not None


def _find_failed_allocation(error: BaseException | None) -> str | None:
    """Return the line that reports the failure, also if TorchScript, the compiler or the task has wrapped it."""
    for _ in range(MAX_CAUSES):
        if error is None:
            break
        lines = str(error).splitlines() if isinstance(error, RuntimeError | MemoryError | torch.jit.Error) else []
        if isinstance(error, torch.OutOfMemoryError | MemoryError):
            return lines[0] if lines else type(error).__name__
        if line := next(filter(_ALLOCATION_FAILED.search, reversed(lines)), None):
            return line
        error = error.__cause__
    return None


@dataclass(slots=True)
class _Item:
    """The state of the running work item.

    Attributes:
        model: Identifies the model's arguments, once it is called.
        given: The sizes that the work item or the user asked for.
        sizes: Those, or the smaller ones that this process has found.
        used: The sizes that the present attempt has applied.
        planned: By kind, the size of the latest pass.
        notices: By kind, the warning about its division.
        is_stale: The sizes have changed since the present attempt began.
        has_given_up: So has the room for kept values. Only the end of the whole attempt frees those that it holds.
    """

    model: Callable[[], str]
    given: PassSizes
    sizes: dict[str, int]
    may_repeat: Callable[[], bool]
    used: dict[str, int] = field(default_factory=dict)
    planned: dict[str, int] = field(default_factory=dict)
    notices: dict[str, str] = field(default_factory=dict)
    is_stale: bool = False
    has_given_up: bool = False
    has_evaluated: bool = False
    has_failed: bool = False

    @property
    def notice(self) -> str:
        """The warnings, unless the division was in vain."""
        return "" if self.has_failed else " Also, ".join(self.notices.values())


class BatchDivision:
    """The pass sizes of one process, for one work item at a time. Outside `run`, nothing is divided.

    Args:
        given: Sizes that replace the spec's from the start. None turns division off, for an engine of an earlier
            release, which would not record it.
    Attributes:
        kept: The values on the GPU that a lack of memory gives up.
    """

    def __init__(self, given: PassSizes | None = MappingProxyType({})) -> None:
        self._given = given
        self.kept = KeptValues()
        self._found: dict[str, dict[str, int]] = {}  # by model arguments
        self._verdicts: dict[str, dict[Hashable, Any]] = {}  # likewise
        self._item: _Item | None = None
        self._training_size = 0  # of the latest training pass
        self._has_met_zero_weight = False

    def copy_settings(self) -> BatchDivision:
        """Return a division for another device, which has yet to find its own sizes."""
        return BatchDivision(self._given)

    def run(
        self,
        params: Mapping[str, Any],
        operation: Callable[[Mapping[str, Any]], tuple[T, Mapping[str, float]]],
        may_repeat: Callable[[], bool] = lambda: True,
    ) -> tuple[T, Mapping[str, float]]:
        """Call a work item's operation until its passes fit. Return its outputs, and its metrics with the sizes.

        Args:
            params: The work item's parameters. The operation gets them without `PASS_SIZES`.
            may_repeat: Returns False if the attempt has had effects outside this process.
        Raises:
            BatchDivided: The operation must be repeated, but may not be. The next work item gets the new sizes.
            PassTooLarge: See `guard_training` and `guard_evaluation`.
            DivisionRefused: See `pass_weighting`.
        """
        pinned = params.get(PASS_SIZES)
        if pinned is not None:
            params = {name: value for name, value in params.items() if name != PASS_SIZES}
        if self._given is None or self._item is not None:
            try:
                return operation(params)
            except Exception as error:
                self._give_up_kept(error)  # for the work item that this one is a part of
                raise
        given = self._given if pinned is None else pinned
        found = self._found.get(_identify_model(params), {}) if self._found and pinned is None else {}
        item = self._item = _Item(lambda: _identify_model(params), given, {**given, **found}, may_repeat)
        try:
            outputs, metrics = self._repeat(item, lambda: operation(params), is_whole=True)
        finally:
            self._item = None
            if item.notice:
                self._remember(_identify_model(params), item.sizes)
        if item.notice:
            Warn.SLOWER.log("warning: %s", item.notice)
        return outputs, {**metrics, **encode_pass_sizes(item.used)} if item.used else metrics

    def repeat(self, attempt: Callable[[], T]) -> T:
        """Call `attempt` until the sizes stay the same during a call, even if it hides its errors.

        It must start from the same state each time, and nothing else in the work item may have used these sizes.
        """
        if (item := self._item) is None or item.is_stale:
            return attempt()
        return self._repeat(item, attempt, is_whole=False)

    def _repeat(self, item: _Item, attempt: Callable[[], T], *, is_whole: bool) -> T:
        used, has_evaluated = dict(item.used), item.has_evaluated
        while True:
            try:
                result = attempt()
                if not item.is_stale or (item.has_given_up and not is_whole):
                    return result
                del result
            except Exception as error:
                self._give_up_kept(error)
                if not item.is_stale or (item.has_given_up and not is_whole):
                    raise
            if not item.may_repeat():
                raise BatchDivided(item.notice, dict(item.sizes))
            item.used = dict(used)
            item.has_evaluated = has_evaluated
            item.is_stale = False
            item.has_given_up = False
            _free_memory()

    def _give_up_kept(self, error: Exception) -> None:
        """Have the work item start again without the kept values, if there are any and `error` is a lack of memory."""
        if (item := self._item) is not None and is_out_of_memory(error) and self.kept.give_up():
            item.is_stale = True
            item.has_given_up = True

    def repeat_evaluation(self, evaluate: Callable[[], T]) -> T:
        """Call `repeat` for a work item's first evaluation, which saves repeating the training before it."""
        return evaluate() if self._item is None or self._item.has_evaluated else self.repeat(evaluate)

    @property
    def sizes(self) -> PassSizes:
        """The sizes that replace the spec's in the running work item."""
        return self._item.sizes if self._item else {}

    @property
    def metrics(self) -> dict[str, float]:
        """The sizes that the running work item has applied so far, as metrics."""
        return encode_pass_sizes(self._item.used) if self._item else {}

    def adopt(self, divided: BatchDivided) -> None:
        """Take the sizes that another process has found for the running work item, which is then repeated."""
        if (item := self._item) is not None:
            kind = TRAINING if divided.sizes.get(TRAINING) != item.sizes.get(TRAINING) else EVALUATION
            item.sizes = dict(divided.sizes)
            item.notices[kind] = divided.notice
            item.is_stale = True

    def abandon(self) -> None:
        """Forget the running work item's divisions, because no size fits or is allowed."""
        if self._item is not None:
            self._item.has_failed = True

    def is_compared(self, kind: str) -> bool:
        """Return whether a lack of memory has set this kind's size, so that the user has not agreed to it."""
        return COMPARED[kind] in self.sizes

    @property
    def verdicts(self) -> dict[Hashable, Any]:
        """The results of this process's comparisons for the running work item's model. Callers add to them."""
        assert self._item is not None
        model = self._item.model()
        self._verdicts[model] = self._verdicts.pop(model, {})
        if len(self._verdicts) > MAX_MODELS:
            del self._verdicts[next(iter(self._verdicts))]
        return self._verdicts[model]

    def record_weighting(self, kind: str) -> None:
        """Note that the size alone does not determine the passes of this kind, which a replay must know."""
        assert self._item is not None
        self._item.used[COMPARED[kind]] = 1

    def refuse(self, kind: str, cause: str, fix: str) -> DivisionRefused:
        """Return the error for a division that would change the result."""
        self.abandon()
        return DivisionRefused(f"the {kind} batch does not fit in memory and cannot be divided, because {cause}. {fix}")

    # -- training -----------------------------------------------------------------------------------------------------

    def get_training_size(self, micro_batch_size: int | None) -> int | None:
        """Return the size that replaces `micro_batch_size`."""
        return self._find_replacement(TRAINING, micro_batch_size) or micro_batch_size

    def _find_replacement(self, kind: str, size: int | None) -> int | None:
        """Return the size that replaces the caller's, if any. One that another work item has found never raises it."""
        if (item := self._item) is None or kind not in item.sizes:
            return None
        return item.sizes[kind] if kind in item.given or size is None or item.sizes[kind] <= size else None

    def plan_training(self, samples: int, micro_batch_size: int | None, *, is_fixed: bool = False) -> int | None:
        """Return the micro-batch size for a gradient on this many samples per process. None keeps them whole.

        Args:
            is_fixed: The spec forbids dividing the batch.
        """
        if (item := self._item) is None:
            return micro_batch_size
        if size := item.given.get(TRAINING) if is_fixed else self._find_replacement(TRAINING, micro_batch_size):
            item.used[TRAINING] = micro_batch_size = size
        item.planned[TRAINING] = self._training_size = min(samples, micro_batch_size or samples)
        return micro_batch_size

    @contextmanager
    def guard_training(self, module: nn.Module, *, is_fixed: bool = False) -> Iterator[None]:
        """Surround the passes of `plan_training`; see `shrink_training`."""
        try:
            yield
        except Exception as error:
            self.shrink_training(error, module, is_fixed=is_fixed)
            raise

    def shrink_training(self, error: Exception, module: nn.Module, *, is_fixed: bool = False) -> None:
        """Halve the size if `error` is a lack of memory in a training pass. The caller raises it again.

        Raises:
            PassTooLarge: The pass has a single sample, or two for BatchNorm, or `is_fixed`.
        """
        if (item := self._get_shrinkable(error, TRAINING)) is None:
            return
        size, dependence = item.planned[TRAINING], find_batch_dependence(module)
        if is_fixed and size > 1:
            raise _give_up(item, error, TRAINING, "The spec forbids dividing it. Reduce micro_batch_size, or remove it")
        if size <= (2 if dependence else 1):
            raise _give_up(item, error, TRAINING, SAVE_MEMORY)
        item.sizes[TRAINING] = size = ceil(size / 2)
        item.sizes[COMPARED[TRAINING]] = 1
        item.notices[TRAINING] = (
            f"a training batch does not fit in memory, so it is divided into passes of {size:,}. Set micro_batch_size "
            "to choose the size."
        )
        item.is_stale = True

    def forbid_stacking(self, error: Exception, batch_size: int) -> None:
        """Limit the passes to one client's batch, if `error` is a lack of memory in a pass over several clients."""
        self._give_up_kept(error)
        if (item := self._item) is not None and not item.has_given_up and is_out_of_memory(error):
            item.sizes[TRAINING], item.is_stale = batch_size, True
            item.notices[TRAINING] = "the clients of federate.together do not fit in memory, so they train one by one."

    @property
    def allows_late_weights(self) -> bool:
        """True if a pass's weight may be assumed to be positive, since the work item can start again if it is not."""
        return self._item is not None and not self._has_met_zero_weight and self._item.may_repeat()

    def forbid_late_weights(self) -> None:
        """Have the work item start again, and this process read each weight before its backward pass from now on."""
        self._has_met_zero_weight = True
        if self._item is not None:
            self._item.is_stale = True

    # -- evaluation ---------------------------------------------------------------------------------------------------

    def get_evaluation_size(self, batch_size: int) -> int:
        """Return the size that replaces `batch_size` in evaluation."""
        return self._find_replacement(EVALUATION, batch_size) or batch_size

    def plan_evaluation(self, samples: int, batch_size: int) -> int:
        """Return `get_evaluation_size` for passes over this many samples, which begin now."""
        size = self.get_evaluation_size(batch_size)
        if (item := self._item) is not None:
            item.planned[EVALUATION], item.has_evaluated = min(samples, size), True
            if size != batch_size:
                item.used[EVALUATION] = size
                if samples > batch_size and self.is_compared(EVALUATION):  # no pass spans two batches
                    self.record_weighting(EVALUATION)
        return size

    @contextmanager
    def guard_evaluation(self) -> Iterator[None]:
        """Surround the passes of `plan_evaluation`. If memory runs out, halve the size, to at most that of training.

        Raises:
            PassTooLarge: The pass has a single sample.
        """
        try:
            yield
        except Exception as error:
            if (item := self._get_shrinkable(error, EVALUATION)) is None:
                raise
            if (size := item.planned[EVALUATION]) <= 1:
                fix = "Set a 16-bit evaluation_precision, use shorter samples, or give the worker more memory"
                raise _give_up(item, error, EVALUATION, fix) from error
            item.sizes[EVALUATION] = size = min(ceil(size / 2), self._training_size or item.sizes.get(TRAINING, size))
            item.sizes[COMPARED[EVALUATION]] = 1
            item.notices[EVALUATION] = (
                f"an evaluation batch does not fit in memory, so it is divided into passes of {size:,}. Set "
                "evaluation_batch_size to choose the size."
            )
            item.is_stale = True
            raise
        finally:
            if self._item is not None:
                self._item.planned.pop(EVALUATION, None)

    def _get_shrinkable(self, error: Exception, kind: str) -> _Item | None:
        self._give_up_kept(error)
        item = self._item
        if (
            item is None
            or item.is_stale
            or kind not in item.planned
            or isinstance(error, PassTooLarge | DivisionRefused)
        ):
            return None
        return item if is_out_of_memory(error) else None

    def _remember(self, model: str, sizes: PassSizes) -> None:
        self._found[model] = {**self._found.pop(model, {}), **sizes}
        if len(self._found) > MAX_MODELS:
            del self._found[next(iter(self._found))]


def _give_up(item: _Item, error: Exception, kind: str, fix: str) -> PassTooLarge:
    item.has_failed = True
    size = item.planned[kind]
    samples = "a single sample" if size == 1 else f"a batch of {size:,} samples"
    cause = (_find_failed_allocation(error) or "").strip().rstrip(".")
    return PassTooLarge(f"{samples} does not fit in memory for {kind} ({cause}). {fix}")


def _identify_model(params: Mapping[str, Any]) -> str:
    return json.dumps(params.get("model"), sort_keys=True, default=dict)


def _free_memory() -> None:
    """Free what the failed pass has left in reference cycles and in the allocator's cache."""
    gc.collect()
    if torch.accelerator.is_available():
        torch.accelerator.empty_cache()
