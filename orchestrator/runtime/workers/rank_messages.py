"""Messages between a gang's worker process and its ranks. Does not import torch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from ripieno.orchestrator.engine.core.messages import Cause, Failure, Ref
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings

ENTRY = "ripieno.orchestrator.runtime.workers.rank_process:serve"
"""Fork server entry point. It takes `RankSettings` as JSON, and stdin is the connection to the worker."""

STOP = b""
"""Message that tells rank 0 to return its completed steps. It may arrive after the work has finished."""

LOOPBACK = "127.0.0.1"


class Rendezvous(msgspec.Struct, frozen=True):
    """The rendezvous of a gang's ranks.

    Attributes:
        url: A fresh `init_method` for torch.distributed.
        address: Address of the first host, which holds the values.
        port: A unique port on that host. DeepSpeed uses it to name shared resources.
        ranks: Number of ranks on each host.
    """

    url: str
    address: str
    port: int
    ranks: list[int]

    def get_ranks(self, host: int) -> range:
        """Return the ranks of one host."""
        first = sum(self.ranks[:host])
        return range(first, first + self.ranks[host])


class HostSettings(msgspec.Struct, frozen=True):
    """The start message for remote host number `host` of `rendezvous`. See `LocalRanks` for `min_timeout_s`."""

    rendezvous: Rendezvous
    host: int
    min_timeout_s: float


class RankSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of one rank.

    Attributes:
        host: Index of its host in `rendezvous`.
        interface: Network interface for reaching the other ranks.
        folder: Shared memory folder; on the first host, it holds the values.
        stacks: File for stack dumps, used in hang detection.
        key: See `Ranks`.
        slow_factor: See `Slowdown`.
    """

    training: TaskSettings
    rendezvous: Rendezvous
    host: int
    rank: int
    interface: str
    folder: str
    stacks: str
    key: bytes
    slow_factor: float = 1.0


class RankRequest(msgspec.Struct, frozen=True):
    """A work item as sent to a rank."""

    id: int
    kind: str
    inputs: dict[str, Ref]
    params: dict[str, Any]


class RankReply(msgspec.Struct, frozen=True):
    """The reply of a rank or remote host. Only rank 0 has `outputs`.

    Attributes:
        ended: Why a host's ranks were lost.
        pass_sizes: The smaller sizes with which all ranks should repeat the failed work item.
    """

    outputs: dict[str, Ref] = {}
    metrics: dict[str, float] = {}
    failure: Failure | None = None
    ended: str = ""
    pass_sizes: dict[str, int] = {}


def select_reply(replies: Sequence[RankReply]) -> RankReply:
    """Return the reply that stands for all: the first device error, division or other failure, else the first."""

    def rank(reply: RankReply) -> tuple[bool, bool, bool]:
        is_device_error = reply.failure is not None and reply.failure.cause is Cause.DEVICE_ERROR
        return not is_device_error, not reply.pass_sizes, reply.failure is None

    return min(replies, key=rank)
