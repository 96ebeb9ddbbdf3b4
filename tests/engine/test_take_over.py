"""The take-over of a script's micro-batches, by the real driver on virtual votes with seeded faults."""

from math import inf
from random import Random

import pytest

from ripieno._shared.ballots import Part, Position
from ripieno.orchestrator.engine.core.messages import Work
from ripieno.orchestrator.runs.simulation.virtual_votes import VirtualMember, VirtualPass, VirtualVotes
from ripieno.orchestrator.train.backup_workers.fixed_batch_deadline import FixedBatchDeadline
from ripieno.orchestrator.train.strategy.step_driver import StepClock, StepDriver

pytestmark = pytest.mark.simulation


STALL_S = 10_000.0
CALM_STEPS = 5


class Ranks:
    """A micro-batch takes about a second. Any rank but the first may stall, also while it takes over."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.size = self.random.randint(2, 8)
        self.lost = self.random.randint(0, 2)  # the plan gives these a part too
        self.total = (self.size + self.lost) * self.random.randint(1, 4)
        self.votes = VirtualVotes([VirtualMember() for _ in range(self.size)])
        self.votes.compute = lambda rank, own: setattr(own, "metrics", {"samples": 1.0})
        names = list(map(str, range(self.size)))
        self.driver = StepDriver(FixedBatchDeadline(), names, 0, waits_for_retries=True, skips_stalled=True)
        self.stalls = 0

    def start(self, rank, done, batches):
        votes = self.votes
        member = votes.members[rank]
        started_s = max(votes.now_s, member.free_s)
        ready_s = started_s + len(batches) * self.random.uniform(0.8, 1.2)
        ended_s = ready_s + 0.1
        if rank and self.step > CALM_STEPS and self.random.random() < 0.2:
            self.stalls += 1
            ended_s += STALL_S
            ready_s += self.random.choice([0.0, STALL_S])  # in the backward pass, or before it
        member.position = Position(submitted=self.step, part=Part((*done, *batches), self.total, ()))
        member.passes = []
        work = Work(rank, self.step, "gradient", {}, {})
        votes.add(rank, VirtualPass(work, rank, False, votes.opened_s, started_s, ready_s, ended_s, inf))

    def take_over(self):
        take_over = self.driver.reassign_parts(self.votes.ballots, self.total)
        if take_over is None:
            return None
        for rank, extra in take_over.extras.items():
            self.start(rank, () if extra.restarts else self.votes.members[rank].position.part.batches, extra.batches)
        return take_over.rule

    def take_step(self, step):
        """Return the micro-batches of each sum."""
        votes = self.votes
        self.step = step
        votes.opened_s = votes.now_s
        for rank, member in enumerate(votes.members):
            member.dropped = []
            self.start(rank, (), range(rank, self.total, self.size + self.lost))
        votes.poll(0)
        rule = self.driver.decide(step, self.size, votes.ballots, (), {})
        sums = []

        def average(counted):
            sums.append(sorted(batch for rank, _ in counted for batch in votes.members[rank].position.part.batches))
            votes.await_backward(dict.fromkeys(range(self.size), 2.0))

        counted = votes.reduce(rule, self.size, average, confirms=True, replace=self.take_over)
        self.driver.record(StepClock(votes.opened_s, votes.met_s, votes.now_s), self.size, counted, ())
        votes.note = self.driver.note
        return sums


@pytest.mark.parametrize("seed", range(20))
def test_every_sum_has_each_micro_batch_once_and_no_step_waits_for_a_stall(seed):
    ranks = Ranks(seed)
    for step in range(1, 21):
        sums = ranks.take_step(step)
        assert sums
        assert all(batches == list(range(ranks.total)) for batches in sums)
        assert ranks.votes.now_s - ranks.votes.opened_s < STALL_S
    assert ranks.stalls
