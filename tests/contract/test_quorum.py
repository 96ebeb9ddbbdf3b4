"""The contract of every registered quorum: `ripieno.testing`, and reproducible runs."""

from __future__ import annotations

import json
from itertools import islice

import pytest

from ripieno.orchestrator.engine.core.engine_interfaces import Quorum
from ripieno.orchestrator.engine.core.messages import Decision, Evidence, Json
from ripieno.testing.test_quorums import *  # noqa: F403
from tests.train.backup_workers.sgd_simulation import Cluster, NoisyQuadratic, shifted_exponential


@pytest.mark.parametrize("through_json", [False, True], ids=["in memory", "through snapshots"])
def test_a_run_is_reproducible(quorum: Quorum, through_json: bool) -> None:
    cluster = Cluster(NoisyQuadratic(), shifted_exponential(0.7), learning_rate=0.1, n=8)
    again = Cluster(NoisyQuadratic(), shifted_exponential(0.7), learning_rate=0.1, n=8, through_json=through_json)
    assert list(islice(again.rounds(quorum), 60)) == list(islice(cluster.rounds(quorum), 60))


def test_quorum_state_stays_small_for_any_number_of_workers(quorum: Quorum) -> None:
    cluster = Cluster(NoisyQuadratic(), shifted_exponential(0.7), learning_rate=0.1, n=300)
    memories: list[Json] = []

    class Watched:
        def decide(self, evidence: Evidence) -> Decision:
            decision = quorum.decide(evidence)
            memories.append(decision.memory)
            return decision

    list(islice(cluster.rounds(Watched()), 20))
    assert max(len(json.dumps(memory)) for memory in memories) < 8_000
