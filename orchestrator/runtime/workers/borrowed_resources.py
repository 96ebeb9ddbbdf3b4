"""The allocation of a submitted script, in which the first workers of the script's own runs execute."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import replace
from itertools import count
from typing import NamedTuple

from ripieno.cluster.gpu_visibility import make_gpu_variables
from ripieno.cluster.launchers import Member, ResourceRequest
from ripieno.cluster.launchers.node_labels import NODE_ID
from ripieno.cluster.node_memory.process_tags import ACCOUNT_VARIABLE


class Loan(NamedTuple):
    """The number of workers that borrow a script's resources, and the script's node and GPU IDs."""

    workers: int = 0
    node_id: str = ""
    gpus: Sequence[str] = ()

    def apply(self, members: Iterable[Member]) -> Iterator[Member]:
        """Yield the members, of which the aggregator and the first workers are on the script's node."""
        numbers = count()
        for member in members:
            number = 0 if member.is_aggregator else next(numbers)
            if number >= self.workers or member.hosts > 1:
                yield member
                continue
            environment = {**member.environment, **make_gpu_variables(self._select_gpus(member.needs.gpu, number))}
            if account := os.environ.get(ACCOUNT_VARIABLE):  # the script's memory is borrowed too
                environment[ACCOUNT_VARIABLE] = account
            needs = ResourceRequest(0.0, labels={NODE_ID: self.node_id})
            yield replace(member, needs=needs, environment=environment, borrows=True, borrowed_gpu=member.needs.gpu)

    def _select_gpus(self, each: float, number: int) -> Sequence[str]:
        if not each:
            return self.gpus
        first = number * int(each) if each >= 1 else number // int(1 / each)
        return self.gpus[first : first + max(1, int(each))]


NO_LOAN = Loan()
active_loan = ContextVar("active_loan", default=NO_LOAN)
