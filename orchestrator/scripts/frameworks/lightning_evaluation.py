"""Lightning's validation, test and prediction loops while ranks are absent."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from copy import copy
from functools import partial
from itertools import chain, islice
from typing import Any

from torch import Tensor
from torch.utils.data import BatchSampler, DistributedSampler, RandomSampler, SequentialSampler
from torchmetrics import Metric
from torchmetrics.utilities.distributed import gather_all_tensors

from ripieno._shared.private_names import get_private
from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.scripts.evaluation.batch_coverage import (
    REPLICATED,
    allow_copies,
    can_read_batches,
    find_member,
    is_replicated,
    list_absent,
    read_batches,
)
from ripieno.orchestrator.scripts.frameworks.attribute_replacement import replace_attribute
from ripieno.orchestrator.scripts.ranks.evaluation_guard import Evaluation, MissingRowsError
from ripieno.orchestrator.scripts.ranks.rank_connections import Rank

STEP = "_evaluation_step"


class LightningEvaluation:
    """The state of a strategy's current evaluation. Methods raise LoopError where rows would be missing."""

    def __init__(self) -> None:
        self.is_counting_batches = False  # Lightning adds up the loaders' lengths, which are no metric
        self._stack = ExitStack()
        self._absent: list[int] | None = None  # when the rows of a prediction were divided

    def begin(self, trainer: Any) -> None:
        """Begin a validation or a test."""
        self.is_counting_batches = False
        rank = find_member()
        if rank is None:
            return
        loop = get_private(trainer, "_evaluation_loop")
        loaders = get_private(loop, "_combined_loader").flattened
        if all(map(_is_undivided, loaders)):
            return
        evaluation = Evaluation(is_replicated=False)
        self._stack.enter_context(rank.collectives.guard.watch(evaluation))
        if get_private(loop, "_is_sequential") and all(map(_can_replicate, loaders)):
            steps = _Steps(rank, loop, evaluation, self._stack)
            self._stack.enter_context(replace_attribute(loop, STEP, steps.run))

    def divide_prediction(self, loader: Any) -> None:
        """Let the sampler that Lightning has made for a prediction divide the rows among the present ranks."""
        rank = find_member()
        if rank is None or _is_undivided(loader):
            return
        if self._absent is None:
            self._absent = list_absent(rank)
        if not self._absent:
            return
        sampler = _find_sampler(loader)
        if not type(sampler).__name__.startswith("UnrepeatedDistributedSampler"):
            raise MissingRowsError(self._absent)
        sampler.rank -= sum(number < rank.state.rank for number in self._absent)
        sampler.num_replicas -= len(self._absent)
        sampler.num_samples = len(range(sampler.rank, sampler.total_size, sampler.num_replicas))

    def begin_prediction(self) -> None:
        self.is_counting_batches = False
        if self._absent is not None and (rank := find_member()) is not None:
            self._stack.enter_context(rank.collectives.guard.watch(Evaluation(is_replicated=False)))

    def end_prediction(self) -> None:
        before = self._absent
        self.end()
        if before is not None and (rank := find_member()) is not None and (absent := list_absent(rank)) != before:
            raise MissingRowsError(absent)

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """Enclose a collective that counts ranks instead of rows."""
        rank = find_member()
        if rank is None:
            yield
            return
        with rank.collectives.guard.watch(None), allow_copies():
            yield

    def end(self) -> None:
        self.is_counting_batches = False
        self._absent = None
        self._stack.close()


class _Steps:
    """Runs the other ranks' batches too, with all of Lightning's hooks, once a rank is absent."""

    def __init__(self, rank: Rank, loop: Any, evaluation: Evaluation, stack: ExitStack) -> None:
        self._rank = rank
        self._loop = loop
        self._evaluation = evaluation
        self._stack = stack
        self._run_own = get_private(loop, STEP)
        self._others: dict[int, Iterator[Any]] = {}  # by the index of the loader
        self._absent = list_absent(rank)
        self._collectives = rank.collectives.done
        if self._absent:
            self._replicate()

    def run(self, batch: Any, index: int, loader_index: int, iterator: Any) -> None:
        state = self._rank.state
        if not self._absent:
            self._run_own(batch, index, loader_index, iterator)
            if iterator is None and loader_index == 0 and index + 1 == self._loop.max_batches[0]:
                self._catch_up(index + 1)
            return
        if iterator is not None:  # the module fetches its own batches
            raise MissingRowsError(self._absent)
        self._run_others(state.rank, index, loader_index)
        self._run_own(batch, index, loader_index, None)
        self._run_others(state.world_size - state.rank - 1, index, loader_index)

    def _catch_up(self, batches: int) -> None:
        """Evaluate the other shards if a rank has been lost meanwhile, before Lightning combines the results."""
        has_combined = self._rank.collectives.done != self._collectives
        self._absent = list_absent(self._rank)
        if not self._absent:
            return
        if has_combined:
            raise MissingRowsError(self._absent)
        self._replicate()
        for index in range(batches):
            self._run_others(self._rank.state.world_size - 1, index, 0)

    def _replicate(self) -> None:
        self._rank.state.warn(Warn.SLOWER.text(REPLICATED))
        self._evaluation.is_replicated = True
        for metric in self._loop.trainer.lightning_module.modules():
            if isinstance(metric, Metric):
                gather = partial(_gather_once, metric.dist_sync_fn or gather_all_tensors)
                self._stack.enter_context(replace_attribute(metric, "dist_sync_fn", gather))

    def _run_others(self, count: int, index: int, loader_index: int) -> None:
        if loader_index not in self._others:
            self._others = {loader_index: self._read_others(loader_index)}
        progress = self._loop.batch_progress.state_dict()  # checkpoints count one rank's batches
        for batch in islice(self._others[loader_index], count):
            self._run_own(batch, index, loader_index, None)
        self._loop.batch_progress.load_state_dict(progress)

    def _read_others(self, loader_index: int) -> Iterator[Any]:
        loader = get_private(self._loop, "_combined_loader").flattened[loader_index]
        state = self._rank.state
        shards = []
        for number in range(state.world_size):
            if number != state.rank:
                shard = copy(loader.batch_sampler)
                shard.sampler = copy(shard.sampler)
                shard.sampler.rank = number
                shards.append(list(shard))
        return read_batches(loader, list(chain.from_iterable(zip(*shards, strict=True))), is_extra=True)


def choose_reduction(operation: Any) -> Any:
    """Return the reduction that counts each row once. Replicated sums are equal, so their maximum is the total."""
    name = operation if isinstance(operation, str) else getattr(operation, "name", "sum")
    return "max" if is_replicated() and name.lower() == "sum" else operation


def _gather_once(gather: Any, tensor: Tensor, group: Any = None) -> Any:
    with allow_copies():
        return gather(tensor, group=group)[:1]


def _find_sampler(loader: Any) -> Any:
    return getattr(getattr(loader, "batch_sampler", None), "sampler", getattr(loader, "sampler", None))


def _is_undivided(loader: Any) -> bool:
    return isinstance(_find_sampler(loader), SequentialSampler | RandomSampler)


def _can_replicate(loader: Any) -> bool:
    """Return whether any rank's batches can be read, and all ranks have equally many."""
    if not can_read_batches(loader) or type(loader.batch_sampler) is not BatchSampler:
        return False
    kind: type = type(loader.batch_sampler.sampler)
    return kind is DistributedSampler or kind.__name__ == "DistributedSamplerWrapper"
