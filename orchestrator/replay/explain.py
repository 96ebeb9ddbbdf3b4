"""What a run decided, and when its rounds closed: its journal, handed to the same core again. Nothing is computed."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from orchestrator.core.records import Closed, Decided
from orchestrator.errors import RunFailed
from orchestrator.replay.recorded_run import read_replayable
from orchestrator.replay.replay import actions_of
from orchestrator.verbs.core_of import core_of


def decisions(folder: Path) -> Iterator[Decided | Closed]:
    """In order of time, up to the newest wake or to where the run failed; a living run may be asked too.

    Raises JournalDamaged, DecidesOtherwise. Cost: 30 µs a result, and each decision over again.
    """
    run = read_replayable(folder)
    try:
        for _, actions in actions_of(core_of(run.spec), run.journal.records(), run.started.code):
            yield from actions.decided
            yield from actions.closed
    except RunFailed:
        return
