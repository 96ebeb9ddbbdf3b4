"""The agreement on a key prefix that no earlier start of the ranks has used.

torchrun may keep its store through a restart, and each node counts only its own restarts. A rank therefore trusts only
an answer to a random token of its own.
"""

from __future__ import annotations

from secrets import token_hex
from time import monotonic, sleep
from typing import Any

import torch.distributed as dist

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.scripts.ranks.rank_state import format_ranks

POLL_S = 0.01


def open_start_store(shared: dist.Store, name: str, rank: int, world_size: int) -> dist.Store:
    """Return an empty part of the store. All ranks must call this, with the name of the script's call that needs it.

    Raises:
        LoopError: A rank has not done so within the store's timeout.
    """
    store = dist.PrefixStore(f"ripieno/{name}", shared)
    prefix = _ask_for_prefix(store, name, rank) if rank else _deal_prefix(store, name, world_size)
    return dist.PrefixStore(prefix, store)


def _ask_for_prefix(store: dist.Store, name: str, rank: int) -> str:
    token = token_hex(8)
    try:
        store.set(f"token/{rank}", token)
        prefix = store.get(f"answer/{token}").decode()
    except RuntimeError as error:
        raise LoopError(_describe_absence(store, name, {0})) from error
    store.set(f"{prefix}/confirmed/{rank}", "1")
    return prefix


def _deal_prefix(store: Any, name: str, world_size: int) -> str:
    prefix = token_hex(8)
    missing = set(range(1, world_size))
    ends_s = monotonic() + store.timeout.total_seconds()
    while missing:
        if monotonic() > ends_s:
            raise LoopError(_describe_absence(store, name, missing))
        for rank in [rank for rank in missing if store.check([f"token/{rank}"])]:
            token = store.get(f"token/{rank}").decode()  # read first: after confirming, it may ask for another prefix
            if store.check([f"{prefix}/confirmed/{rank}"]):
                missing.remove(rank)
            else:
                store.set(f"answer/{token}", prefix)
        sleep(POLL_S if missing else 0)
    return prefix


def _describe_absence(store: Any, name: str, ranks: set[int]) -> str:
    return (
        f"{format_ranks(ranks)} did not reach `{name}` within {store.timeout.total_seconds():g} s. Check for an error "
        "or a hang there, or raise `timeout` in init_process_group."
    )
