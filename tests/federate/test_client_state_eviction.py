"""Client state is evicted from memory while unused, and reloaded on demand."""

from __future__ import annotations

from pathlib import Path

import pytest

from ripieno.orchestrator.federate.strategy.synchronous_rounds import Federation
from tests.support.resumable_scenario import (
    NO_FAULTS,
    CrashInjector,
    Scenario,
    create_engine,
    hash_weights,
    replay_outcome,
)
from tests.support.toy_problems.registry import CASES

pytestmark = pytest.mark.simulation


def test_the_state_of_inactive_clients_is_only_in_storage(tmp_path: Path) -> None:
    world = Scenario(tmp_path, CASES["federate scaffold static"], NO_FAULTS, seed=7)
    engine = create_engine(world, CrashInjector(), [])
    most_resting = 0
    while not engine.run(stop=lambda: True):
        assert isinstance(engine.core.strategy, Federation)
        states = engine.core.strategy.state.memory.values()
        resting = [ref for ref in states if ref not in engine.values._buffers]  # type: ignore[attr-defined]
        assert all(ref in engine.values for ref in resting)
        most_resting = max(most_resting, len(resting))
    engine.journal.close()
    assert most_resting > 0
    assert hash_weights(engine.core, engine.values) == replay_outcome(world).weights
