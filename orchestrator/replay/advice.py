"""Where a run's time went, and what would save some of it: from its journal, and the times of its last files."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from orchestrator.errors import RunFailed
from orchestrator.outcome.advice import advice
from orchestrator.outcome.spent import Spent, Use
from orchestrator.outcome.summary import Summary
from orchestrator.replay.recorded_run import read_replayable
from orchestrator.replay.replay import actions_of
from orchestrator.storage.folder import RunFolder
from orchestrator.verbs.core_of import core_of


class Advised(NamedTuple):
    """uses_s: seconds of wall time by what they went into. advice: sentences, the most useful first."""

    run: str
    uses_s: Mapping[Use, float]
    advice: tuple[str, ...]


def advised(folder: Path) -> Advised:
    """Of a run as far as it is. Raises as `explain.decisions`, and costs the same."""
    run, spent, summary = read_replayable(folder), Spent(), Summary()
    try:
        for wake, actions in actions_of(core_of(run.spec), run.journal.records(), run.started.code):
            spent.seen(wake, actions)
            summary.seen(wake, actions)
    except RunFailed:
        pass
    uses_s = {**spent.seconds(), Use.RECORD: _written_s(run.files)}
    return Advised(run.files.run, uses_s, tuple(advice(run.spec, spent, uses_s, summary.workers)))


def _written_s(files: RunFolder) -> float:
    """From the model's being written, which is the first thing after the last wake, to the outcome's, the last."""
    try:
        return max(0.0, files.outcome.stat().st_mtime - files.model.stat().st_mtime)
    except FileNotFoundError:
        return 0.0
