"""Client state is evicted from memory while unused, and reloaded on demand."""

from __future__ import annotations

from pathlib import Path

from ripieno.orchestrator.verbs.federate.strategy.synchronous import Federation
from tests.support.resumable_scenario import CALM, Knife, World, end_of, engine_of, weights_of
from tests.support.toy_problems.registry import CASES


def test_what_absent_clients_remember_lies_in_storage_only(tmp_path: Path) -> None:
    world = World(tmp_path, CASES["federate scaffold static"], CALM, seed=7)
    engine = engine_of(world, Knife(), [])
    most_resting = 0
    while not engine.run(stop=lambda: True):
        assert isinstance(engine.core.strategy, Federation)
        remembered = engine.core.strategy.state.memory.values()
        resting = [ref for ref in remembered if ref not in engine.values._carrier]  # type: ignore[attr-defined]
        assert all(ref in engine.values for ref in resting)
        most_resting = max(most_resting, len(resting))
    engine.journal.close()
    assert most_resting > 0
    assert weights_of(engine.core, engine.values) == end_of(world).weights
