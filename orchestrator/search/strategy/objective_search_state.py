"""The settings and the state of a search over a function or command."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any

import msgspec
from msgspec import Struct

from ripieno._shared.warning_kinds import WarningText
from ripieno.orchestrator.engine.core.messages import ANY, Json, Ref
from ripieno.orchestrator.engine.spaces.trial_score import Mode, Scores
from ripieno.orchestrator.search.methods.pruners import PruningState
from ripieno.orchestrator.search.methods.trial_resources import Allocation, TrialResources
from ripieno.orchestrator.search.strategy.objective_confirmation import Finalist
from ripieno.orchestrator.search.strategy.search_limits import SearchLimits
from ripieno.orchestrator.search.strategy.search_steering import Steering
from ripieno.orchestrator.search.strategy.trial_records import Trial


@dataclass(frozen=True, slots=True)
class ObjectiveSearchSettings(SearchLimits):
    """Settings of a search over a function or command.

    Attributes:
        max_step: The length of a trial in steps; may be inf.
        inputs: The inputs of a work item that starts a trial.
        per_worker: The number of trials that a worker holds at a time.
        resources: If set, a worker runs as many of its trials at once as fit. Otherwise it runs them in turn.
        timeout_s: The time limit of a trial.
        keep: The number of best trials whose last checkpoints are kept.
        needs_checkpoints: Trials continue from each other's checkpoints, so each pauses only at one.
        multiples: Parameters whose sampled values are rounded, each to multiples of this number.
        target: The search ends once a trial has finished with this value or a better one.
        top, seeds: The number of best configurations that are repeated at the end, and the seeds of each.
    """

    metric: str
    mode: Mode
    objectives: Mapping[str, Mode] = field(default_factory=dict)
    max_step: float = inf
    inputs: Mapping[str, Ref] = field(default_factory=dict)
    per_worker: int = 1
    resources: TrialResources | None = None
    timeout_s: float | None = None
    keep: int = 8
    needs_checkpoints: bool = False
    multiples: Mapping[str, float] = field(default_factory=dict)
    target: float | None = None
    top: int = 0
    seeds: Sequence[int] = ()

    def round_config(self, config: Mapping[str, Any]) -> dict[str, Json]:
        """Return a copy of a configuration with `multiples` applied. An integer multiple gives integers."""
        rounded = dict(config)
        for name in self.multiples.keys() & config.keys():
            multiple = self.multiples[name]
            value = round(config[name] / multiple) * multiple
            rounded[name] = int(value) if multiple.is_integer() else float(f"{value:.12g}")
        return rounded


class SavedCheckpoint(Struct):
    """A checkpoint that a function reported, with the trial's step, metrics and configuration then."""

    ref: Ref
    step: float
    metrics: dict[str, float]
    config: dict[str, Json]


class ActiveTrial(Struct):
    """A trial that waits for a worker or runs.

    Attributes:
        end: The step at which the searcher wants it to stop; None to let it finish.
        seconds: The duration of its current attempt so far.
        losses: The number of workers that were lost while running it, since it last got further than before.
        lost_at: Its highest step at such a loss.
        checkpoint: The one that it continues from if it starts again.
        is_pruned: It is an Optuna objective that should end, which is its own decision.
        is_repeated: The searcher already has a score for it.
        is_ending: It has announced its end, so it is neither paused nor continued afterwards.
        progressed_s: The value of `seconds` at its latest step; inf after a warning about its silence.
    """

    end: float | None
    standing: PruningState | None = None
    allocation: Allocation | None = None
    worker: str = ANY
    seconds: float = 0.0
    losses: int = 0
    lost_at: float = 0.0
    checkpoint: SavedCheckpoint | None = None
    is_pruned: bool = False
    is_repeated: bool = False
    progressed_s: float = 0.0
    is_ending: bool = False


class State(Struct):
    """The state of `ObjectiveTrials`, apart from its searcher and pruner.

    In `trials`, `epochs` is the latest step, `score` is the latest, and `others` has the latest value of other metrics.
    """

    trials: dict[int, Trial] = {}
    active: dict[int, ActiveTrial] = {}
    queued: list[int] = []  # active trials without a worker, oldest first
    placed: dict[str, list[int]] = {}  # the other active trials, by worker
    continuing: list[int] = []  # trials whose next work item is due
    to_stop: dict[str, list[int]] = {}  # by worker
    stopping: int = 0  # outstanding work items that stop a trial
    next_id: int = 0
    now_s: float = 0.0
    ended: int = 0  # number of trials that have ended
    stopped: int = 0
    failed: int = 0
    unusable: int = 0
    best: int = -1
    ended_at_best: int = 0
    front: dict[int, Scores] = {}
    steps: float = 0.0
    gpu_s: float = 0.0
    longest_s: float | None = None  # longest duration among the trials that ran to completion
    last_step: float = 0.0  # highest step among those trials
    ended_by: str = ""
    traceback: str = ""  # the latest traceback of a failed trial
    checkpoints: dict[int, SavedCheckpoint] = {}  # the last one of paused and ended trials
    warnings: list[WarningText] = []  # the latest
    changed_state: str = ""  # set if an earlier release has accepted the objective's state, which then stays accepted
    retired_gpus: dict[str, list[int]] = {}  # indices, by worker
    steering: Steering = msgspec.field(default_factory=Steering)
    finalists: list[Finalist] = []
    kept_state: str = ""  # the path of the objective's latest state
