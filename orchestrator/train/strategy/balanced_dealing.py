"""The division of a global batch with `train.balance`: by each batch's cost and each member's lasting speed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from ripieno._shared.ballots import Ballot, Counted, Gradient
from ripieno._shared.pass_planning.step_planning import plan_step
from ripieno.orchestrator.engine.core.messages import COST
from ripieno.orchestrator.runtime.strategy.batch_assignment import Blocks
from ripieno.orchestrator.train.balancing.early_take_over import PartProgress, measure_busy_s
from ripieno.orchestrator.train.balancing.speed_estimation import SpeedEstimate
from ripieno.orchestrator.train.strategy.block_dealing import Share

BLOCK_COSTS = "block_costs"
"""The operation that returns the costs of an epoch's blocks."""

EQUAL_COSTS = (1.0,)

Costs: TypeAlias = NDArray[np.float64]
"""The costs of an epoch, with a row for each block and a column for each measure."""


class BalancedDealer:
    """One member's copy of the plans of a process group. All copies see the same costs and ballots.

    Args:
        members: The workers, in order of rank.
        prefetch: The number of blocks that each worker loads ahead.
    """

    def __init__(self, members: Sequence[str], prefetch: int) -> None:
        self._members = members
        self._prefetch = prefetch
        self._estimate = SpeedEstimate.start(len(members))
        self._parts: dict[int, list[int]] = {}  # the planned blocks of the open step, by rank
        self._has_costs = True  # until the task has said that it gives none
        self._tables: dict[int, Costs] = {}  # by epoch

    def list_missing_epochs(self, blocks: Blocks, gradients: int) -> list[int]:
        """Return the epochs whose costs the next step of this many gradients needs, and forget those that are over."""
        if not self._has_costs:
            return []
        epochs = sorted({block // blocks.per_epoch for block in self._list_next(blocks, gradients)})
        self._tables = {epoch: table for epoch, table in self._tables.items() if epoch >= epochs[0]}
        return [epoch for epoch in epochs if epoch not in self._tables]

    def add_costs(self, epoch: int, table: Costs | None) -> None:
        """Take the costs of an epoch's blocks. None: the task gives none."""
        if table is None:
            self._has_costs = False
        else:
            self._tables[epoch] = table

    def divide(self, blocks: Blocks, gradients: int, ranks: Sequence[int]) -> list[Share]:
        """Give each of the next blocks, lowest first, to one of these ranks."""
        upcoming = self._list_next(blocks, gradients)
        plan = self._plan(upcoming[:gradients], ranks, blocks.per_epoch)
        following = self._plan(upcoming[gradients:], ranks, blocks.per_epoch)
        self._parts = dict(zip(ranks, plan, strict=True))
        shares = {}
        for rank, own, later in zip(ranks, plan, following, strict=True):
            for position, block in enumerate(own):
                ahead = [*own[position + 1 :], *later][: self._prefetch]
                shares[block] = Share(self._members[rank], block == own[-1], ahead)
        return [shares[block] for block in upcoming[:gradients]]

    def read_parts(self, ballots: Sequence[Ballot], per_epoch: int) -> list[PartProgress]:
        """Return the members' progress. Each block has a gradient of its own, so a take-over keeps the ready ones."""
        estimate = self._estimate
        jump_factor = estimate.jump_factor
        parts = []
        for rank, ballot in enumerate(ballots):
            costs = [self._get_costs(block, per_epoch)[estimate.measure] for block in self._parts.get(rank, ())]
            done = len(ballot.ready) if ballot.pending else len(costs)
            done_s = max((gradient.ready_s for gradient in ballot.ready), default=0.0) if ballot.pending else 0.0
            speed = estimate.speeds[rank]
            parts.append(PartProgress(costs, done, done, speed, jump_factor, measure_busy_s(ballot), done_s))
        return parts

    def observe(self, counted: Counted, per_epoch: int, projected_s: Mapping[int, float]) -> None:
        """Update the speeds with the gradients of a step or, after an early take-over, the times of the whole parts."""
        seconds = np.zeros(len(self._members))
        costs = np.zeros((len(self._members), len(self._get_costs(counted[0][1].batch, per_epoch))))
        for rank, time_s in projected_s.items():
            seconds[rank] = time_s
            costs[rank] = np.sum([self._get_costs(block, per_epoch) for block in self._parts[rank]], axis=0)
        for rank, gradient in () if projected_s else counted:
            seconds[rank] += gradient.duration_s + gradient.metrics.get("backward_s", 0.0)
            costs[rank] += self._get_costs(gradient.batch, per_epoch)
        self._estimate = self._estimate.observe(seconds.tolist(), *costs.T.tolist())

    def label_cost(self, gradient: Gradient, per_epoch: int) -> Gradient:
        """Return a gradient whose metric `COST` is the planned one, if the task gives costs. 0 if it is forgotten."""
        if not self._has_costs or not gradient.metrics:
            return gradient
        is_known = gradient.batch // per_epoch in self._tables
        cost = self._get_costs(gradient.batch, per_epoch)[self._estimate.measure] if is_known else 0.0
        return gradient._replace(metrics={**gradient.metrics, COST: cost})

    def _list_next(self, blocks: Blocks, gradients: int) -> list[int]:
        """Return the blocks of the next step and, if workers load ahead, of the one after it."""
        return list(islice(blocks.iter_unassigned(), 2 * gradients if self._prefetch else gradients))

    def _get_costs(self, block: int, per_epoch: int) -> Sequence[float]:
        if not self._has_costs:
            return EQUAL_COSTS
        epoch, number = divmod(block, per_epoch)
        costs: list[float] = self._tables[epoch][number].tolist()
        return costs

    def _plan(self, blocks: Sequence[int], ranks: Sequence[int], per_epoch: int) -> list[list[int]]:
        """Return the blocks of each of these ranks, lowest first."""
        costs = [self._get_costs(block, per_epoch)[self._estimate.measure] for block in blocks]
        plan = plan_step(costs, [self._estimate.speeds[rank] for rank in ranks])
        return [[blocks[position] for position in sorted(positions)] for positions in plan]
