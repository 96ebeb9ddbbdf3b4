"""The roll call before an evaluation, and the reading of batches that would have been another rank's."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from hashlib import sha256
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, IterableDataset

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.scripts.loading.batch_loading import OPTIONS, has_own_iteration
from ripieno.orchestrator.scripts.ranks.rank_connections import Rank
from ripieno.orchestrator.scripts.ranks.script_group import ScriptGroup

REPLICATED = "while a rank is absent, each of the others evaluates all rows, which takes as long as in one process"


def find_member() -> Rank | None:
    """Return this process's rank if it has peers that may be absent. A replacement has none before its loop."""
    world = dist.group.WORLD
    if not isinstance(world, ScriptGroup) or world.size() == 1 or world.member.state.is_joining:
        return None
    return world.member


def is_replicated() -> bool:
    """Return whether an evaluation is in progress in which every rank has all rows."""
    rank = find_member()
    return rank is not None and rank.collectives.guard.is_replicated


def allow_copies(is_allowed: bool = True) -> AbstractContextManager[None]:
    """Return `EvaluationGuard.allow_copies` of this process, if it has peers."""
    rank = find_member()
    return nullcontext() if rank is None else rank.collectives.guard.allow_copies(is_allowed)


def list_absent(rank: Rank) -> list[int]:
    """Return the absent ranks. It is a collective, so all others get the same answer."""
    present = rank.collectives.gather("evaluation", b"")
    return [number for number in range(rank.state.world_size) if number not in present]


def can_read_batches(loader: Any) -> bool:
    """Return whether `read_batches` gives what the loader itself would."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return False
    return loader.batch_sampler is not None and not has_own_iteration(loader)


def read_batches(loader: DataLoader[Any], batches: Sequence[Any], *, is_extra: bool) -> Iterator[Any]:
    """Load the batches with these indices. An extra pass leaves the script's random generators as they are."""
    options = {name: getattr(loader, name) for name in (*OPTIONS, "collate_fn")}
    options["persistent_workers"] = False
    if is_extra:
        options["generator"] = torch.Generator()
    return iter(DataLoader(loader.dataset, batch_sampler=batches, **options))


def map_batches(function: Callable[[Any], Any], loader: DataLoader[Any]) -> list[Any]:
    """Divide a loader's batches among the present ranks until all have a result; see `BackupWorkers.map_batches`."""
    if not can_read_batches(loader):
        raise LoopError(
            f"map_batches cannot read single batches of this {type(loader).__name__}. Pass a plain DataLoader that "
            "batches a map-style data set."
        )
    if getattr(loader.sampler, "num_replicas", 1) > 1:
        raise LoopError(f"map_batches divides the rows itself. Remove the loader's {type(loader.sampler).__name__}.")

    @torch.no_grad()
    def compute(batch: Any) -> Any:
        return tree_map_only(Tensor, lambda tensor: tensor.detach().cpu(), function(batch))

    rank = find_member()
    if rank is None:
        return list(map(compute, loader))
    batches = list(loader.batch_sampler or ())
    messages = rank.collectives.gather("map_batches", sha256(repr(batches).encode()).digest())
    if len(set(messages.values())) > 1:
        raise LoopError("map_batches got different batches on different ranks. Pass all rows, with shuffle=False.")
    results: dict[int, Any] = {}
    while missing := [number for number in range(len(batches)) if number not in results]:
        present = sorted(messages)
        numbers = missing[present.index(rank.state.rank) :: len(present)]
        loaded = read_batches(loader, [batches[number] for number in numbers], is_extra=bool(results))
        own = dict(zip(numbers, map(compute, loaded), strict=True))
        messages = rank.collectives.gather("map_batches", pickle.dumps(own))
        for message in messages.values():
            results |= pickle.loads(message)
    return [results[number] for number in range(len(batches))]
