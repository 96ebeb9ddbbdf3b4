"""The trials that might have won, had they not failed after a promotion or a restart."""

from __future__ import annotations

import json
from collections.abc import Mapping

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.spaces.trial_score import WORST, Mode, to_score
from ripieno.orchestrator.runtime.result_files.result_writer_interface import Pairs
from ripieno.orchestrator.search.strategy.trial_records import Status, Trial

TAG = "ripieno.failed_leaders"
SHOWN = 3


def find_failed_leaders(trials: Mapping[int, Trial], chosen: int, mode: Mode) -> dict[int, str]:
    """Describe each failed trial that was not behind the chosen one when it was last continued."""
    winner = trials[chosen]
    leaders = {}
    for number, trial in trials.items():
        if trial.status is not Status.FAILED or trial.continued_at is None:
            continue
        step, score = trial.continued_at
        rivals = [to_score(value, mode) for at, value in winner.points if at <= step] or [winner.score]
        if number == chosen or score >= rivals[-1] > WORST:
            value = to_score(score, mode)
            leaders[number] = f"led with {value:.4g} at {step:g}, but failed when it was continued: {trial.cause}"
    return leaders


def summarize_failed_leaders(leaders: Mapping[int, str]) -> Pairs:
    """Return a warning for the summary, if there are such trials."""
    if not leaders:
        return []
    named = [f"trial {number} {text.rstrip('.')}" for number, text in leaders.items()]
    others = [f"so did {len(named) - SHOWN:,} more"] if len(named) > SHOWN else []
    advice = "To try again, fix the cause and list the configuration in search.enqueue"
    return [Warn.RECOVERED.row(f"{'; '.join([*named[:SHOWN], *others])}. {advice}")]


def tag_failed_leaders(leaders: Mapping[int, str]) -> dict[str, str]:
    """Return the run's tag with the numbers of these trials, if there are any."""
    return {TAG: json.dumps(list(leaders))} if leaders else {}
