"""The training loader of a script, whose batches move from slow and lost ranks to the others."""

from __future__ import annotations

from collections.abc import Callable, Iterator, MutableMapping
from contextlib import contextmanager
from copy import copy, deepcopy
from functools import partial
from typing import Any, NamedTuple

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.utils.data import DataLoader

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.batch_loading import BatchLoader, Shards
from ripieno.orchestrator.own_loop.loop_replica import LoopReplica


class Drawn(NamedTuple):
    """A rank's batch in one iteration.

    Attributes:
        block: None if the rank has no batch.
        load: Returns the batch, or any batch if its argument says that it is not needed.
    """

    block: int | None
    indices: Any
    load: Callable[[bool], Any]


class SharedLoader:
    """The iterable that `BackupWorkers.share` returns. Its length and attributes are those of the DataLoader."""

    def __init__(
        self, replica: LoopReplica, loader: DataLoader[Any], whole_epochs: bool, catch_up: Callable[[], object] | None
    ) -> None:
        self._replica = replica
        self._loader = loader
        self._is_whole = whole_epochs
        self._catch_up = catch_up
        self._batches = BatchLoader(loader, replica.state.world_size)
        self._latest: list[Any] = []  # the batch that is repeated in a step without one

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__.get("_loader"), name)

    def __iter__(self) -> Iterator[Any]:
        return self._iterate()

    def _iterate(self, epoch: int | None = None, skipped: int = 0) -> Iterator[Any]:
        for drawn in self._draw_batches(epoch, skipped):
            is_needed = self._replica.begin_batch(drawn.block, len(drawn.indices))
            if is_needed or not self._latest:
                self._latest = [drawn.load(is_needed)]
            batch = self._latest[0]
            yield copy(batch) if isinstance(batch, MutableMapping | list) else batch  # scripts pop their labels

    def _begin_pass(self, epoch: int | None, skipped: int) -> Shards | None:
        """Return every rank's batches under DDP. None: this new rank's peers have finished that pass."""
        replica = self._replica
        dealer = replica.dealer
        epoch = self._batches.sampler_epoch if epoch is None else epoch
        if not replica.state.is_joining:
            dealer.begin_pass(len(self), epoch, skipped, is_whole=self._is_whole)
        elif replica.epoch is None:  # the script counts its epochs from the start
            replica.passes_seen += 1
            if epoch < dealer.sampler_epoch if dealer.sampler_epoch else replica.passes_seen < dealer.passes:
                if replica.state.rank == 0:  # the ends of those epochs would overwrite their checkpoints
                    raise LoopError("the new rank 0 cannot skip to the current epoch. Replace range by `model.epochs`.")
                return None
        seed = dealer.seed + (dealer.sampler_epoch or dealer.passes - 1)
        return self._batches.list_shards(dealer.sampler_epoch, seed)

    def _draw_batches(self, epoch: int | None, skipped: int) -> Iterator[Drawn]:
        """Deal each iteration of a pass, and yield this rank's batch in it."""
        replica = self._replica
        dealer = replica.dealer
        state = replica.state
        shards = self._begin_pass(epoch, skipped)
        if shards is None:
            return
        number = dealer.passes
        total = dealer.blocks.per_epoch

        def get_indices(block: int) -> Any:
            batch, rank = divmod((block + dealer.offset) % total, state.world_size)
            return shards[rank][batch]

        def load_block(block: int | None, is_needed: bool) -> Any:
            return load([block or 0, *dealer.list_upcoming(state.rank)] if is_needed else [0])

        load = self._batches.start(get_indices)
        while dealer.has_next(is_whole=self._is_whole):
            if dealer.passes != number:
                raise LoopError("two shared loaders are in use at once. Share only the training loader.")
            replica.prepare_step()
            with self._pace_schedulers():
                if self._skip_body():
                    continue
                block = dealer.draw(state.rank, self._batches.prefetch)
                indices = () if block is None else get_indices(block)
                if not self._is_whole and dealer.iterations == len(self):
                    self._report_shortfall()
                yield Drawn(block, indices, partial(load_block, block))

    def _skip_body(self) -> bool:
        """Apply a missed step with `catch_up`. The latest runs in the loop, where the others may await a collective."""
        replica, dealer, results = self._replica, self._replica.dealer, self._replica.rank.steps.results
        if self._catch_up is None or dealer.drawn or len(results) < 2 or not results[0].counted:
            return False
        metrics = next(iter(results[0].counted.values()))
        if metrics["passes"] != dealer.passes:
            return False
        while dealer.iterations < metrics["iterations"]:
            dealer.draw(replica.state.rank, self._batches.prefetch)
        replica.finish_step()
        self._catch_up()
        replica.tensors.module.zero_grad()
        return True

    @contextmanager
    def _pace_schedulers(self) -> Iterator[None]:
        """Undo the scheduler steps that run ahead of the data, since the script planned for DDP's epochs."""
        replica, dealer = self._replica, self._replica.dealer
        before = [
            (
                index,
                item,
                deepcopy(item.state_dict()),
                [deepcopy(g | {"params": None}) for g in item.optimizer.param_groups],
            )
            for index, item in enumerate(
                replica.registered.objects if self._is_whole and replica.epoch is not None else ()
            )
            if isinstance(item, LRScheduler) and not isinstance(item, ReduceLROnPlateau)
        ]
        counts = {index: _count_steps(item) for index, item, _, _ in before}
        yield
        for index, scheduler, saved, groups in before:
            if _count_steps(scheduler) != counts[index]:
                calls, kept = dealer.scheduled.get(index, (0, 0))
                is_due = kept < (calls + 1) * dealer.dealt // (dealer.iterations * dealer.world_size)
                dealer.scheduled[index] = calls + 1, kept + is_due
                if not is_due:
                    scheduler.load_state_dict(saved)
                    for group, options in zip(scheduler.optimizer.param_groups, groups, strict=True):
                        group.update(options, params=group["params"])

    def _report_shortfall(self) -> None:
        dealer, state = self._replica.dealer, self._replica.state
        if (share := dealer.shortfall / dealer.blocks.per_epoch) >= 0.01 and state.rank == dealer.ranks[0]:
            state.warn(
                f"an epoch of {len(self):,} iterations has left out {share:.0%} of the batches, because ranks were "
                "skipped or absent; train for longer to use as much data as DDP"
            )


def _count_steps(scheduler: Any) -> int:
    state = scheduler.state_dict()
    return int(state.get("last_epoch", state.get("_schedulers", [{}])[0].get("last_epoch", 0)))  # or ChainedScheduler
