"""A breakdown of a run's wall time with advice for reducing it, derived from the journal and file timestamps."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.replay.journal_replay import replay_actions
from ripieno.orchestrator.replay.recorded_run import read_replayable
from ripieno.orchestrator.storage.run_folder import RunFolder
from ripieno.orchestrator.summary.run_statistics import Summary
from ripieno.orchestrator.summary.time_breakdown import TimeBreakdown, TimeCategory, suggest_speedups
from ripieno.orchestrator.verbs.state_machine_factory import build_core


class RunAdvice(NamedTuple):
    """Wall time in seconds by use, and advice sentences with the most useful first."""

    run: str
    uses_s: Mapping[TimeCategory, float]
    advice: tuple[str, ...]


def analyze_run(folder: Path) -> RunAdvice:
    """Analyze a finished or running run. Errors and cost are those of `explain.decisions`."""
    run, spent, summary = read_replayable(folder), TimeBreakdown(), Summary()
    try:
        for batch, actions in replay_actions(build_core(run.spec), run.journal.records(), run.started.code):
            spent.observe(batch, actions)
            summary.observe(batch, actions)
    except RunFailed:
        pass
    uses_s = {**spent.seconds(), TimeCategory.RECORD: _measure_artifacts_s(run.files)}
    return RunAdvice(run.files.run, uses_s, tuple(suggest_speedups(run.spec, spent, uses_s, summary.workers)))


def _measure_artifacts_s(files: RunFolder) -> float:
    """Return the time spent on artifacts: from writing the model (first) to writing the outcome (last)."""
    try:
        return max(0.0, files.outcome.stat().st_mtime - files.model.stat().st_mtime)
    except FileNotFoundError:
        return 0.0
