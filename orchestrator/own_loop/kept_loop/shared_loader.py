"""The training loader of a script, whose batches move from slow and lost ranks to the others."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from threading import get_ident
from typing import Any, NamedTuple

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.utils.data import DataLoader

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.loading.batch_loading import BatchLoader, Shards
from ripieno.orchestrator.own_loop.loading.data_comparison import find_data_difference
from ripieno.orchestrator.own_loop.replica.loop_replica import LoopReplica
from ripieno.orchestrator.own_loop.script_lines import find_line


class Drawn(NamedTuple):
    """A rank's batch in one iteration.

    Attributes:
        block: None if the rank has no batch.
        load: Returns the batch, or the epoch's first if its argument is False.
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
        self._thread = get_ident()
        self._spare: list[Any] = []  # a batch for the iterations that need none
        if catch_up is not None:
            replica.missed.runs_body = False

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__.get("_loader"), name)

    def __iter__(self) -> Iterator[Any]:
        return self._iterate()

    def _iterate(self, epoch: int | None = None, skipped: int = 0) -> Iterator[Any]:
        """Yield a pass's batches. One that the script drops unused, as `next(iter(loader))` does, is undone."""
        replica = self._replica
        dealer = replica.dealer
        if get_ident() != self._thread:
            dealer.unshared_because = "another thread takes the loader's batches"
        is_resumed = replica.resumes_pass
        before = deepcopy(dealer)
        shards = self._begin_pass(epoch, skipped)
        if shards is None:
            return
        position = dealer.used if dealer.unshared_because else dealer.iterations
        replica.numbering.skip(position if is_resumed else 0)
        unused = (dealer.passes, dealer.used, replica.step)
        try:
            yield from self._read_pass(shards, position)
        except GeneratorExit:
            if (dealer.passes, dealer.used, replica.step) == unused and len(dealer.drawn) <= 1:
                vars(dealer).update(vars(before))
                replica.resumes_pass = is_resumed and position > 0
                dealer.passes -= is_resumed and position == 0  # the peers may have been in such a pass too
            raise

    def _read_pass(self, shards: Shards, position: int) -> Iterator[Any]:
        dealer = self._replica.dealer
        if not dealer.unshared_because:
            yield from map(self._load, self._draw_batches(shards))
            position = dealer.iterations
        if dealer.unshared_because:
            yield from self._read_own_batches(shards[self._replica.state.rank], position)

    def _compare_data(self) -> None:
        """Share no batches if the ranks' data differ. All ranks must call it."""
        replica = self._replica
        if not (replica.step or replica.state.is_joining):
            difference = self._find_difference()
            replica.dealer.unshared_because = replica.dealer.unshared_because or difference

    def _find_difference(self) -> str:
        """Return how the ranks' data sets or orders differ, or "". All ranks must call it."""
        shards = self._batches.list_shards(self._batches.sampler_epoch, self._replica.dealer.seed)
        return find_data_difference(self._loader, shards, self._replica.rank.collectives.gather)

    def _load(self, drawn: Drawn) -> Any:
        replica = self._replica
        is_needed = replica.begin_batch(drawn.block, len(drawn.indices))
        if is_needed or (drawn.block is not None and replica.missed.needs_batch):
            return drawn.load(True)
        if not self._spare:
            self._spare = [drawn.load(False)]
        return deepcopy(self._spare[0])  # the loop may edit it

    def _read_own_batches(self, batches: Any, first: int) -> Iterator[Any]:
        """Yield this rank's batches under DDP. The model's passes then begin the steps."""
        load = self._batches.start(batches.__getitem__)
        for number in range(first, len(batches)):
            yield load(range(number, min(number + 1 + self._batches.prefetch, len(batches))))

    def _begin_pass(self, epoch: int | None, skipped: int) -> Shards | None:
        """Return every rank's batches under DDP. None: this new rank's peers have finished that pass."""
        replica = self._replica
        dealer = replica.dealer
        epoch = self._batches.sampler_epoch if epoch is None else epoch
        if not replica.resumes_pass:
            dealer.begin_pass(len(self), epoch, skipped, is_whole=self._is_whole)
        elif replica.epoch is None and replica.state.is_joining:  # the script counts its epochs from the start
            replica.passes_seen += 1
            if epoch < dealer.sampler_epoch if dealer.sampler_epoch else replica.passes_seen < dealer.passes:
                if replica.state.rank == 0:  # the ends of those epochs would overwrite their checkpoints
                    raise LoopError("the new rank 0 cannot skip to the current epoch. Replace range by `model.epochs`.")
                replica.numbering.skip(dealer.earlier if replica.passes_seen == 1 else 0)
                return None
        replica.resumes_pass = False
        seed = dealer.seed + (dealer.sampler_epoch or dealer.passes - 1)
        return self._batches.list_shards(dealer.sampler_epoch, seed)

    def _draw_batches(self, shards: Shards) -> Iterator[Drawn]:
        """Deal each iteration of a pass, and yield this rank's batch in it."""
        replica = self._replica
        dealer = replica.dealer
        state = replica.state
        number = dealer.passes
        total = dealer.blocks.per_epoch

        def get_indices(block: int) -> Any:
            batch, rank = divmod((block + dealer.offset) % total, state.world_size)
            return shards[rank][batch]

        def load_block(block: int | None, is_needed: bool) -> Any:
            return load([block or 0, *dealer.list_upcoming(state.rank)] if is_needed else [0])

        load = self._batches.start(get_indices)
        while dealer.has_next(is_whole=self._is_whole) and not dealer.unshared_because:
            if dealer.passes != number:
                raise LoopError("two shared loaders are in use at once. Share only the training loader.")
            replica.prepare_step(is_new_iteration=True)
            with self._pace_schedulers():
                if self._skip_body():
                    continue
                block = dealer.draw(state.rank, self._batches.prefetch)
                indices = () if block is None else get_indices(block)
                if not self._is_whole and dealer.iterations == len(self):
                    self._report_shortfall()
                if dealer.iterations > len(self):
                    self._report_surplus()
                yield Drawn(block, indices, partial(load_block, block))
        if not dealer.unshared_because:
            replica.end_epoch()

    def _skip_body(self) -> bool:
        """Apply a missed step with `catch_up`, unless the others may have called a collective or left the loop."""
        replica = self._replica
        dealer = replica.dealer
        steps = replica.rank.steps
        if self._catch_up is None or dealer.drawn or not steps.results or not steps.results[0].counted:
            return False
        metrics = next(iter(steps.results[0].counted.values()))
        if metrics["passes"] != dealer.passes or not steps.has_loop_gone_on(dealer.passes):
            return False
        while dealer.iterations < metrics["iterations"]:
            dealer.draw(replica.state.rank, self._batches.prefetch)
        replica.open_step()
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
                replica.registered.shared.objects if self._is_whole and replica.epoch is not None else ()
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

    def _report_surplus(self) -> None:
        dealer = self._replica.dealer
        state = self._replica.state
        if state.rank == min(map(int, dealer.in_time), default=dealer.ranks[0]) and not dealer.has_warned:
            state.warn(
                f"the loop at {find_line()} goes on past its {len(self):,} iterations, to train on the batches of "
                "skipped or absent ranks. If it computes with `len(loader)`, pass whole_epochs=False"
            )
        dealer.has_warned = True


def _count_steps(scheduler: Any) -> int:
    state = scheduler.state_dict()
    return int(state.get("last_epoch", state.get("_schedulers", [{}])[0].get("last_epoch", 0)))  # or ChainedScheduler
