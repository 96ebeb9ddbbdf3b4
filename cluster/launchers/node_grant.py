"""The nodes that a controller has granted to a run, and the channel between its heartbeats and its launcher."""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from secrets import token_hex
from typing import Final, Literal, NamedTuple, TypeAlias

import msgspec

from ripieno.cluster.launchers.launcher_interface import ResourceRequest

GRANT_VARIABLE = "RIPIENO_GRANT"
"""Environment variable with an engine's first grant."""

SILENCE_S = 20.0
"""Time without a reply from the controller after which a run finds new nodes by itself. A failover takes 15 s."""

CHECK_START_S = 120.0
"""Time that a run waits for a node's check, beyond the check's own limit."""

MAX_MOVES = 1000
ROUNDING = 1.001  # the controller rounds amounts down to Ray's resolution

START: Final = "start"
"""The name of a worker's start in the reports from which a controller judges nodes."""

MoveCause: TypeAlias = Literal["fault", "refused", "retry", "slow"]


class Grant(msgspec.Struct, frozen=True):
    """The places of a run's processes.

    Attributes:
        serial: Grows with each change.
        bundle: The resources of each place for workers.
        nodes: Ray's node ID for each of those places.
        aggregator_node: The same for the aggregator.
        check_s: Time limit of the operator's node check, or 0 if there is none.
        ignores_probe: The GPU probe fails on every node of the pool.
    """

    serial: int
    bundle: ResourceRequest
    nodes: Sequence[str]
    aggregator_node: str = ""
    check_s: float = 0.0
    ignores_probe: bool = False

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
        questions: For heartbeats, the IDs of the nodes whose check is awaited, by a random key.
    """

    def __init__(self, grant: Grant) -> None:
        self.grant = grant
        self.announced = grant
        self.heard_s = time.monotonic()
        self.moves = deque[Move](maxlen=MAX_MOVES)
        self.is_followed: Callable[[], bool] = lambda: True
        self.questions: dict[str, str] = {}
        self._answers: dict[str, str] = {}

    def attach(self, is_followed: Callable[[], bool]) -> None:
        """Take a new launcher, which waits for the controller from now on."""
        self.heard_s = time.monotonic()
        self.is_followed = is_followed

    @property
    def is_silent(self) -> bool:
        return time.monotonic() > self.heard_s + SILENCE_S

    def ask_for_check(self, node_id: str) -> str:
        """Have the controller check a node, if its operator has a check. Wait, and return why it failed, or ""."""
        if not (self.grant.check_s and node_id):
            return ""
        key = token_hex(8)
        self.questions[key] = node_id
        deadline_s = time.monotonic() + self.grant.check_s + CHECK_START_S
        while key not in self._answers and time.monotonic() < deadline_s and not self.is_silent:
            time.sleep(0.1)
        del self.questions[key]
        return self._answers.pop(key, "")

    def take_answers(self, answers: Mapping[str, str]) -> None:
        self._answers.update({key: failure for key, failure in answers.items() if key in self.questions})


class _PendingStart(NamedTuple):
    since_s: float
    node_ids: Sequence[str]
    ready_ids: set[str]


class PendingStarts:
    """The members that wait for a granted place, or have not connected from it. Thread-safe.

    Attributes:
        may_move: The run is at work, so the launcher moves overdue members. Until then, the engine waits for them.
    """

    def __init__(self) -> None:
        self._starts: dict[str, _PendingStart] = {}
        self.may_move = False

    def __contains__(self, member: str) -> bool:
        return member in self._starts

    def add(self, member: str, node_ids: Sequence[str]) -> None:
        self._starts[member] = _PendingStart(time.monotonic(), node_ids, set())

    def note_actors(self, member: str, node_ids: Iterable[str]) -> None:
        """Note the nodes on which a member's actors are up."""
        if start := self._starts.get(member):
            start.ready_ids.update(node_ids)

    def remove(self, member: str) -> Sequence[str]:
        """Forget a member's start, and return its nodes."""
        start = self._starts.pop(member, None)
        return start.node_ids if start else ()

    def find_overdue(self, limit_s: float) -> dict[str, set[str]]:
        """Return the nodes to blame for each overdue member: those without its actor, or else all of its nodes."""
        return {
            member: set(start.node_ids) - start.ready_ids or set(start.node_ids)
            for member, start in self._starts.copy().items()
            if time.monotonic() >= start.since_s + limit_s
        }


@cache
def get_grant_channel() -> GrantChannel | None:
    """Return this engine's channel, which all stages of its run use, or None if no controller chooses its nodes."""
    text = os.environ.get(GRANT_VARIABLE)
    return GrantChannel(decode_grant(text)) if text else None
