"""The reports in which a Ray launcher's actors announce that they end a member for lack of memory."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import ray

from ripieno.cluster.launchers.ray_reservations_and_actors import Launch


class MemoryKillReports:
    """Keeps one call of `await_memory_kill` open on each actor.

    Attributes:
        reasons: Those that have been reported, by launch id.
    """

    def __init__(self) -> None:
        self.reasons: dict[str, str] = {}
        self._calls: dict[Any, Any] = {}  # by actor; None after it has died

    def list_calls(self) -> list[Any]:
        return [call for call in self._calls.values() if call is not None]

    def poll(self, launches: Collection[Launch]) -> list[Launch]:
        """Return the launches that have been reported since the last call. Never blocks."""
        actors = {actor for launch in launches for actor in launch.actors}
        # An idle shared actor keeps its call, which would otherwise take the next report unread.
        self._calls = {actor: call for actor, call in self._calls.items() if actor in actors or call is not None}
        self._calls |= {actor: actor.await_memory_kill.remote() for actor in actors - self._calls.keys()}
        waiting = {call: actor for actor, call in self._calls.items() if call is not None}
        reported = []
        for call in ray.wait([*waiting], num_returns=len(waiting), timeout=0)[0] if waiting else ():
            actor = waiting[call]
            try:
                id_, reason = ray.get(call)
            except ray.exceptions.RayError:
                self._calls[actor] = None
                continue
            del self._calls[actor]
            for launch in launches:
                if launch.id == id_ or actor in launch.actors[1:]:
                    self.reasons[launch.id] = reason
                    reported.append(launch)
        return reported


def is_killed_by_ray(error: Exception | None) -> bool:
    """Return whether a call has failed because Ray's memory monitor killed its actor."""
    if isinstance(error, ray.exceptions.RayActorError):
        return "running low on memory" in str(error)
    return isinstance(error, ray.exceptions.OutOfMemoryError)
