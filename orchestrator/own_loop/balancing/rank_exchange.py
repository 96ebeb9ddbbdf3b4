"""The exchange of small messages between ranks, through the store of the script's process group.

Unlike a collective, a store lets a rank say that it leaves without waiting for the others. It also needs no device,
and cannot be confused with the script's own collectives.
"""

from __future__ import annotations

import io
import itertools
import os
import pickle
import sys
import threading
import time
import traceback
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from typing import Any, NamedTuple, TypeVar

import torch.distributed as dist

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.collective_calls import listen
from ripieno.orchestrator.own_loop.ranks.rank_state import format_ranks
from ripieno.orchestrator.own_loop.ranks.start_prefix import open_start_store

T = TypeVar("T")

DEADLOCK_S = 30.0
MAX_POLL_S = 0.05
LEAVE_TOGETHER = "Leave the loop on all ranks in the same step, and not within `for batch in step`."


class _Departure(NamedTuple):
    reason: str


class StoreExchange:
    """Rounds in which every rank either sends a message or leaves the loop. All begin theirs in the same order."""

    def __init__(self) -> None:
        self.rank = dist.get_rank() if dist.is_initialized() else 0
        self.world_size = dist.get_world_size() if dist.is_initialized() else 1
        self._round = 0
        self._completed = 0  # the latest round in which this rank has heard from all
        self._deleted = 0
        if self.world_size > 1:
            assert dist.group.WORLD is not None
            store: Any = dist.group.WORLD.get_group_store()
            self._shared = store.clone()  # waiting blocks a connection

    @cached_property
    def _store(self) -> Any:
        return open_start_store(self._shared, "balance", self.rank, self.world_size)

    def gather(self, message: T) -> list[T]:
        """Return each rank's message. Raises LoopError if a rank has left instead."""
        if self.world_size == 1:
            return [message]
        try:
            if not self._post(message):
                self._store.wait([f"{self._round}/all"])
            messages = _read_records(self._store.get(f"{self._round}/records"))
        except RuntimeError as error:
            raise LoopError(
                f"rank {self.rank} has lost {self._name_missing()}, which ended, or did not reach this step within "
                f"the process group's timeout ({error}). {LEAVE_TOGETHER}"
            ) from error
        self._completed = self._round
        for rank, other in sorted(messages.items()):
            if isinstance(other, _Departure):
                raise RankLeft(f"rank {rank} has left the loop, but rank {self.rank} goes on. {other.reason}")
        return [messages[rank] for rank in range(self.world_size)]

    def publish(self, message: T) -> Callable[[], list[T]]:
        """Send a message without waiting, once after a round. The result waits for all ranks', until the next round."""
        if self.world_size == 1:
            return lambda: [message]
        with suppress(RuntimeError):  # the store ends with rank 0, which may be ahead
            self._store.append(f"{self._round}/published", pickle.dumps((self.rank, message)))
        return partial(self._collect, self._round)

    def meet(self, name: str, ranks: Collection[int]) -> bool:
        """Return whether all these ranks call this with the same name, in this round and in time."""
        key = f"{self._round}/{min(ranks)}/{name}"
        self._store.add(key, 1)
        for _ in _poll(DEADLOCK_S):
            if self._store.add(key, 0) >= len(ranks):
                if self._store.add(key, 1) == 2 * len(ranks):
                    self._store.delete_key(key)
                return True
        return False

    def _collect(self, number: int) -> list[Any]:
        if number < self._completed:
            raise LoopError("`metrics` is read after a later step has begun. Read it at the end of its own step.")
        with suppress(RuntimeError):
            for _ in _poll(self._store.timeout.total_seconds()):
                messages = _read_records(self._store.get(f"{number}/published"))
                if len(messages) == self.world_size:
                    return [messages[rank] for rank in range(self.world_size)]
        raise LoopError(f"rank {self.rank} has lost another rank before the end of a step. {LEAVE_TOGETHER}")

    def leave(self, reason: str, *, within_step: bool) -> None:
        """Answer the next round without waiting. `within_step` says that the others may be in a collective."""
        if self.world_size == 1:
            return
        with suppress(RuntimeError, LoopError):  # the store ends with rank 0, which may be ahead
            self._post(_Departure(reason))
            if within_step:
                called = threading.Event()
                listening = ExitStack()
                arguments = (self._store.clone(), self._round, threading.get_ident(), called, listening)
                listening.enter_context(listen(lambda collective: called.set()))
                threading.Thread(target=self._end_deadlock, args=arguments, daemon=True).start()

    def _name_missing(self) -> str:
        with suppress(RuntimeError):  # the store has ended too
            arrived = _read_records(self._store.get(f"{self._round}/records"))
            if missing := set(range(self.world_size)) - arrived.keys():
                return format_ranks(missing)
        return "another rank"

    def _post(self, message: object) -> bool:
        """Add to the next round. The last rank to arrive wakes the others, and gets True."""
        store = self._store
        self._round += 1
        record: Any = pickle.dumps((self.rank, message))
        store.append(f"{self._round}/records", record)
        arrived = store.add(f"{self._round}/count", 1)
        read_by_all = range(self._deleted, self._completed)
        self._deleted = self._completed
        if arrived == self.world_size:
            store.set(f"{self._round}/all", "1")
            return True
        if arrived == 1:  # this rank has time to spare
            for number, name in itertools.product(read_by_all, ("records", "count", "all", "published")):
                store.delete_key(f"{number}/{name}")
        return False

    def _end_deadlock(
        self, store: dist.Store, number: int, thread: int, called: threading.Event, listening: ExitStack
    ) -> None:
        """End this process if it waits for ranks that still wait for its gradient. Nothing else would free them.

        A collective of NCCL returns at once, and the thread blocks later. So it waits once it has `called` one.
        """
        blocked_s = 0.0
        with listening, suppress(RuntimeError):
            while blocked_s < DEADLOCK_S:
                time.sleep(0.5)
                if self._round > number + 1 or store.check([f"{number}/all"]):
                    return
                is_blocked = _is_communicating(thread) or called.is_set()
                blocked_s = blocked_s + 0.5 if is_blocked else 0.0
            message = f"rank {self.rank} has left a step that the other ranks are still in. {LEAVE_TOGETHER}"
            print(f"LoopError: {message}", file=sys.stderr, flush=True)
            os._exit(1)


class RankLeft(LoopError):
    """Another rank has left the loop. All ranks know that, so no further round follows."""


def _read_records(data: bytes) -> dict[int, Any]:
    records = io.BytesIO(data)
    messages = {}
    while records.tell() < len(data):
        rank, message = pickle.load(records)
        messages[rank] = message
    return messages


def _poll(limit_s: float) -> Iterator[None]:
    """Yield at growing intervals, until the time is up."""
    start_s = time.monotonic()
    while (elapsed_s := time.monotonic() - start_s) < limit_s:
        yield
        time.sleep(min(elapsed_s / 4, MAX_POLL_S))


def _is_communicating(thread: int) -> bool:
    frame = sys._current_frames().get(thread)
    modules = [caller.f_globals.get("__name__", "") for caller, _ in traceback.walk_stack(frame)] if frame else []
    return any(module.startswith(("torch.distributed.distributed_c10d", __name__)) for module in modules)
