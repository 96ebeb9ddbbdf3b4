"""The CPU time that one member spends on dealing batches, reading votes and consulting the quorum."""

from __future__ import annotations

from random import Random
from time import process_time
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from benchmarks.scalability.stub_workers import STEP_S, invent_metrics
from ripieno._shared.ballots import Ballot
from ripieno.orchestrator.engine.core.messages import LEASE, TERMS, Work
from ripieno.orchestrator.runtime.strategy.batch_assignment import Blocks
from ripieno.orchestrator.train.strategy import Collective, SyncTrainingSettings
from ripieno.orchestrator.train.strategy.lease_messages import Terms, encode_message
from ripieno.orchestrator.train.strategy.training_state import State
from ripieno.orchestrator.train.worker.lease_execution import LeaseLoop, Operations
from ripieno.trainers.gradient_exchange.quorum_all_reduce import QuorumAllReduce

STEPS = 256


class _EchoGroup:
    """A group whose other members vote as rank 0 does, each with the next batch."""

    def __init__(self, size: int) -> None:
        self.rank, self.size, self.spent_s, self._draw = 0, size, 0.0, Random(0)

    def broadcast(self, message: bytes) -> bytes:
        return message

    def gather(self, message: bytes) -> list[bytes]:
        started_s, ballot = process_time(), msgspec.msgpack.decode(message, type=Ballot)
        (own,), ballots = ballot.ready, []
        for rank in range(self.size):
            gradient = own._replace(batch=own.batch + rank, ready_s=self._draw.uniform(0.45, 0.5) * STEP_S)
            ballots.append(msgspec.msgpack.encode(replace(ballot, ready=[gradient])))
        self.spent_s += process_time() - started_s
        return ballots


def measure_member_s(size: int, quorum: str = "dynamic") -> float:
    """Return the CPU seconds per step in a group of this size."""
    votes = QuorumAllReduce(cast(Any, group := _EchoGroup(size)))
    operations = Operations(
        lambda work, own: votes.run(own, lambda: invent_metrics("gradient", {})),
        lambda work: {"gradient_bytes": 0.0},
        lambda work: invent_metrics("step", work.params) | {"slice_norm2": 1.0, "effective_learning_rate": 0.1},
    )
    options: dict[str, Any] = {"gradient_statistics": True, "waits_for_retries": True}
    settings, members = SyncTrainingSettings(1, 1.0, {"name": "sgd"}, size, **options), list(map(str, range(size)))
    terms = Terms(settings, Collective(quorum=quorum), State(blocks=Blocks(10**9)), members, [], STEPS, 1e9)
    loop, started_s = LeaseLoop(votes, operations), process_time()
    loop.prepare(Work(0, 1, LEASE, {}, {TERMS: encode_message(terms), "model": {}, "timeout_s": 1.0}))
    loop.run()
    return (process_time() - started_s - group.spent_s) / STEPS
