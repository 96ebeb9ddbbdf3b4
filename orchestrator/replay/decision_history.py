"""A run's decisions and closed rounds, recovered by replaying its journal without any tensor computation."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from ripieno.orchestrator.core.records import ClosedRound, DecisionRecord
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.replay.journal_replay import replay_actions
from ripieno.orchestrator.replay.recorded_run import read_replayable
from ripieno.orchestrator.verbs.core_factory import build_core


def replay_decisions(folder: Path) -> Iterator[DecisionRecord | ClosedRound]:
    """Yield decisions and closed rounds in order, up to the journal's end or the failure. The run may be live.

    Raises JournalDamaged or DecisionMismatch.
    Cost: 30 µs per result, plus repeating each decision.
    """
    run = read_replayable(folder)
    try:
        for _, actions in replay_actions(build_core(run.spec), run.journal.records(), run.started.code):
            yield from actions.decided
            yield from actions.closed
    except RunFailed:
        return
