"""The nodes that a controller has granted to a run, and the channel between its heartbeats and its launcher."""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import cache
from typing import Literal, NamedTuple, TypeAlias

import msgspec

from ripieno.cluster.launchers.launcher_interface import ResourceRequest

GRANT_VARIABLE = "RIPIENO_GRANT"
"""Environment variable with an engine's first grant."""

SILENCE_S = 20.0
"""Time without a reply from the controller after which a run finds new nodes by itself. A failover takes 15 s."""

MAX_MOVES = 1000
ROUNDING = 1.001  # the controller rounds amounts down to Ray's resolution

MoveCause: TypeAlias = Literal["fault", "refused", "retry", "slow"]


class Grant(msgspec.Struct, frozen=True):
    """The places of a run's processes.

    Attributes:
        serial: Grows with each change.
        bundle: The resources of each place for workers.
        nodes: Ray's node ID for each of those places.
        aggregator_node: The same for the aggregator.
    """

    serial: int
    bundle: ResourceRequest
    nodes: Sequence[str]
    aggregator_node: str = ""

    def count_per_bundle(self, needs: ResourceRequest) -> int:
        """Return the number of such workers that a bundle holds. The stages of a chain differ in that."""
        granted = self.bundle.bundle
        return min((int(ROUNDING * granted.get(name, 0) / amount) for name, amount in needs.bundle.items()), default=1)


class Move(NamedTuple):
    """A request to take a process off a node."""

    node_id: str
    cause: MoveCause
    is_aggregator: bool


def encode_grant(grant: Grant | None) -> str:
    return "" if grant is None else msgspec.json.encode(grant).decode()


def decode_grant(text: str) -> Grant:
    return msgspec.json.decode(text, type=Grant)


class GrantChannel:
    """The state shared by an engine's heartbeat thread and its launcher.

    Attributes:
        grant: The grant to follow.
        announced: The same, or the next one while the number of workers is being changed for it.
        heard_s: Monotonic time of the controller's last reply.
        moves: Requests for the next heartbeat.
        is_followed: Returns whether no process is outside `grant`.
    """

    def __init__(self, grant: Grant) -> None:
        self.grant = grant
        self.announced = grant
        self.heard_s = time.monotonic()
        self.moves = deque[Move](maxlen=MAX_MOVES)
        self.is_followed: Callable[[], bool] = lambda: True

    @property
    def is_silent(self) -> bool:
        return time.monotonic() > self.heard_s + SILENCE_S


@cache
def get_grant_channel() -> GrantChannel | None:
    """Return this engine's channel, which all stages of its run use, or None if no controller chooses its nodes."""
    text = os.environ.get(GRANT_VARIABLE)
    return GrantChannel(decode_grant(text)) if text else None
