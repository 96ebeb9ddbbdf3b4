"""The explanation that a run or trial gets when it is ended for lack of memory."""

from __future__ import annotations

import os
import re
from math import ceil, floor
from typing import NamedTuple

from ripieno.cluster.node_memory.notice_board import read_notices
from ripieno.cluster.node_memory.process_tags import TAG_VARIABLE

OUT_OF_MEMORY = "ran out of memory"
KILLED_BY_RAY = (
    "was killed by Ray's memory monitor, because its node ran out of memory. Ray does not count the processes of runs, "
    "so another run or program may be the cause"
)
SETTING = "resources.per_worker.memory_gb"


class MemoryKill(NamedTuple):
    """The facts of a kill.

    Attributes:
        used_mb: By the processes that were ended.
        worker_mb: By their whole worker on this node, which may have other trials.
        reservable_mb: The node's memory resource in Ray.
        workers: The run's workers on this node; 0 if the aggregator was ended.
        hosts: Among which the worker's reservation is divided.
    """

    used_mb: int
    worker_mb: int
    reserved_mb: int
    reservable_mb: int
    workers: int
    hosts: int

    def describe(self, advice: str = "") -> str:
        """Describe the kill as a predicate that starts with OUT_OF_MEMORY. The default advice is for a worker."""
        reserved = f"{self.reserved_mb / 1000:g} GB" if self.reserved_mb else "none"
        return (
            f"{OUT_OF_MEMORY}: it used {self.used_mb / 1000:.2f} GB with {reserved} reserved, and was ended because "
            f"its node ran short. {advice or self._advise()}"
        )

    def _advise(self) -> str:
        needed_mb = 100 * ceil(max(1, self.worker_mb) / 100)
        places = self.reservable_mb // needed_mb
        if not self.workers:
            return f"The aggregator shares the {SETTING} of the workers on its node. Raise that, or use a larger node"
        if not places:
            most_gb = floor(self.reservable_mb / 100) / 10
            return f"Use less memory, or a larger node: on this one, {SETTING} can reserve only {most_gb:g} GB"
        fewer = f", and run at most {places} of the workers on such a node" if places < self.workers else ""
        return f"Use less memory, or set {SETTING} to {needed_mb * self.hosts / 1000:g} or more{fewer}"

    def format_notice(self, tag: int, supervisor: int) -> str:
        return ":".join(map(str, ("ended", tag, supervisor, *self)))


def find_trial_kill(supervisor: int) -> MemoryKill | None:
    """In a worker, return the kill that has ended the trial with this supervisor, if any."""
    tag = re.escape(os.environ.get(TAG_VARIABLE, ""))
    pattern = f"ended:{tag}:{supervisor}" + r":(\d+)" * len(MemoryKill._fields)
    for notice in read_notices():
        if found := re.fullmatch(pattern, notice):
            return MemoryKill(*map(int, found.groups()))
    return None
