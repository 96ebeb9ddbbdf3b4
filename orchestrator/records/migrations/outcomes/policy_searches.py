"""The policy updates and the final selection of an AutoHAS search.

A finished search has stored the rows of its updates. For any other, the rewards are known, but not the policy.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from math import exp, isfinite, nan
from operator import attrgetter
from statistics import fmean, pstdev

from ripieno.orchestrator.engine.core.messages import WORKER, ClosedRound, Counts, Row
from ripieno.orchestrator.records.migrations.outcomes.evaluations import (
    EVALUATE,
    EvaluationRows,
    is_evaluation_part,
    read_split_sizes,
)
from ripieno.orchestrator.records.migrations.outcomes.journal_window import Entry, Job, Reader
from ripieno.orchestrator.records.migrations.outcomes.old_run import OldRun, OldSnapshot
from ripieno.orchestrator.records.migrations.outcomes.task_segments import Segment, SegmentQueue, read_value
from ripieno.orchestrator.records.migrations.outcomes.training import Steps
from ripieno.orchestrator.records.migrations.outcomes.trial_table import WORST, Trial, get_selection, to_score

MAX_EXPONENT = 30.0


class PolicyRows:
    """Builds the rows of the updates, and of the retraining runs that follow them.

    Attributes:
        updates: The number of updates so far.
        offset: The step from which the final selection counts its results.
    """

    def __init__(self, run: OldRun, start: OldSnapshot, trials: Mapping[int, Trial]) -> None:
        assert run.spec.search is not None
        self._run, self._search = run, run.spec.search
        self.updates: int = start.strategy.get("updates", start.strategy.get("rows", 0))
        self.offset = 0
        self.stored = {row["update"]: row for row in run.read_table("policy.arrow")}
        self._trials = trials
        selection = get_selection(start)
        self._evaluations = EvaluationRows(run, selection.get("samples") or start.strategy.get("samples", {}))
        self._steps = self._results = selection.get("steps", 0)  # in order of arrival, and of request
        self._left = len(trials)
        self._queue: SegmentQueue | None = None

    def compute_reward(self, job: Job) -> float | None:
        value = job.metrics.get(f"validation_{self._search.metric}", nan)
        if job.metrics.get("diverged") or not isfinite(value):
            return None
        return value if self._search.direction == "max" else exp(-max(value, -MAX_EXPONENT))

    def add_update(
        self, entry: Entry, step: int, rewards: Sequence[float | None], lowest: float, more: Mapping[str, float]
    ) -> None:
        """Add an update's row. A candidate that diverged has the `lowest` reward."""
        self.updates += 1
        values = [lowest if reward is None else reward for reward in rewards]
        metrics = {"update": float(self.updates), "diverged": rewards.count(None) / len(rewards), **more}
        options = self._search.autohas
        if options is not None and options.cost is None:  # the penalty depends on the costs that a survey measured
            metrics |= {"reward": fmean(values), "reward_sd": pstdev(values)}
        if self.updates not in self.stored:
            self._run.note_missing("the policy's probabilities at each update were not stored before the search's end")
        entry.add_row(Row(step, self.stored.get(self.updates, metrics)))

    def request(self, job: Job) -> bool:
        """Take any job, and return whether it belongs to the final selection."""
        parts = self._evaluations.parts
        if "train_samples" in job.metrics:
            parts.samples = read_split_sizes(job.metrics)
        if "diverged" in job.metrics and "samples" in job.metrics and self._queue is None:
            self._queue = SegmentQueue(self._search, job.id)
            ends = (trial.points[-1][0] for trial in self._trials.values() if trial.status == "done")
            end = next(ends, self._search.epochs)
            self._queue.ready.extend(Segment(key, end) for key in range(len(self._trials)))
        if self._queue is None:
            return False
        job.counts = Counts.ASIDE
        if "diverged" in job.metrics or not job.succeeded:
            job.kind = "trial"
            self._results += job.is_final
        else:
            parts.request(job, self.offset + self._results)
        return True

    def observe(self, entry: Entry) -> None:
        for job in (job for job in entry.arrived if job.kind == "trial" and job.is_final):
            taken = self._queue.take(job) if self._queue else None
            value = read_value(job, self._search)
            if taken is None and value is None:
                continue
            self._steps += 1
            metrics = {"trial_epochs": taken[0].at} if taken else {}
            metrics |= {} if value is None else {f"trial_{self._search.metric}": value}
            job.add_row(Row(self.offset + self._steps, metrics))
            if taken and taken[2]:
                self._left -= 1
                self._add_choice(job)

    def _add_choice(self, job: Job) -> None:
        if self._left:
            return
        groups = [[run.score for run in runs] for _, runs in groupby(self._trials.values(), key=attrgetter("config"))]
        means = [WORST if WORST in scores else sum(scores) / len(scores) for scores in groups]
        name = self._run.layout.chosen_prefix + self._search.metric
        metrics = {"chosen": float(means.index(max(means))), name: to_score(max(means), self._search.direction)}
        job.add_row(Row(self.offset + self._steps, metrics))


class ShortRuns(Reader):
    """AutoHAS with short runs. A round's candidates have consecutive ids, and it ends when others are requested."""

    def __init__(self, run: OldRun, start: OldSnapshot, trials: Mapping[int, Trial]) -> None:
        super().__init__(run, start)
        search = run.spec.search
        assert search is not None
        assert search.autohas is not None
        self._count = search.autohas.candidates or max(4, search.max_worker_count)
        self._keeps_late = search.autohas.late
        self._rows = PolicyRows(run, start, trials)
        self._round: int = start.strategy.get("round", 0) + 1
        self._lowest: float = start.strategy.get("least", 0.0)
        self._first_id: int = min(start.strategy.get("waiting") or [start.strategy.get("next_id", 1)])
        self._opened_s: float = start.strategy.get("now_s", 0.0)
        self._counted: list[Job] = []
        self._late: list[Job] = []

    def classify(self, job: Job) -> None:
        if is_evaluation_part(job):
            job.kind = EVALUATE
        elif "shared" in job.result.outputs or "train_samples" in job.metrics:
            job.kind, job.counts = "share" if job.id else "init", Counts.REQUIRED
        elif "steps" in job.metrics or (job.role == WORKER and not job.succeeded):
            job.kind, job.counts = "candidate", Counts.QUORUM

    def request(self, job: Job) -> None:
        self._rows.offset = self._rows.updates + bool(self._counted or self._is_closing(job))
        self._rows.request(job)

    def _is_closing(self, job: Job) -> bool:
        return any(other.kind == "candidate" and other.id >= self._first_id for other in job.sent.arrived)

    def observe(self, entry: Entry) -> None:
        last_id = self._first_id + self._count - 1
        for job in entry.arrived:
            if job.counts is Counts.REQUIRED and job.succeeded:
                self._first_id, self._opened_s = job.id + 1, job.result.received_s
            elif job.kind == "candidate" and job.succeeded:
                job.round = self._round
                (self._counted if job.id >= self._first_id else self._late).append(job)
        is_journaled = any(isinstance(choice, bool) for choice in entry.batch.choices.get("policy", ()))
        has_moved_on = any(job.id > last_id and job.result.attempt == 1 for job in entry.sent)
        if self._counted and (is_journaled or has_moved_on or len(self._counted) == self._count):
            self._update(entry)
            self._first_id = last_id + 1
        self._rows.observe(entry)

    def _update(self, entry: Entry) -> None:
        counted, late = self._counted, self._late if self._keeps_late else []
        self._counted, self._late = [], []
        entry.counted += counted
        sizes = len(counted), self._count, self._count, len(counted)
        entry.actions.closed.append(ClosedRound(self._round, self._opened_s, entry.now_s, entry.now_s, *sizes))
        self._round, self._opened_s = self._round + 1, entry.now_s
        rewards = [self._rows.compute_reward(job) for job in sorted((*counted, *late), key=lambda job: job.id)]
        self._lowest = min([self._lowest, *(reward for reward in rewards if reward is not None)])
        if any(reward is not None for reward in rewards) or all(job.metrics["diverged"] for job in counted):
            more = {"waited_for": float(len(counted)), "late": float(len(late))}
            self._rows.add_update(entry, self._rows.updates + 1, rewards, self._lowest, more)


class Supernet(Steps):
    """AutoHAS with a supernet. Gradients bring the rewards, first for the optimizer's policy and then for the other."""

    def __init__(self, run: OldRun, start: OldSnapshot, trials: Mapping[int, Trial]) -> None:
        super().__init__(run, start, start.parts[0] if start.parts else {})
        search = run.spec.search
        assert search is not None
        assert search.autohas is not None
        self._count = search.autohas.candidates or max(4, search.max_worker_count)
        self._metric = f"validation_{search.metric}"
        self._rows = PolicyRows(run, start, trials)
        self._planned: int = (run.newest.strategy.get("plan") or {}).get("tuning_updates", 0)
        self._tuned: int = start.strategy.get("tuning", {}).get("updates", 0)
        self._pending: list[list[float | None]] = [
            [reward for _, reward, _ in start.strategy.get(name, {}).get("pending", ())]
            for name in ("tuning", "architecture")
        ]

    def request(self, job: Job) -> None:
        self._rows.offset = self.step
        if not self._rows.request(job):
            super().request(job)

    def observe(self, entry: Entry) -> None:
        self._rows.observe(entry)

    def finish(self, last: Entry) -> None:
        if self._rows.updates < self.run.newest.strategy.get("rows", 0):  # its step had not ended
            self._update([job for job in self.gradients if job.succeeded], last, self.step)

    def take_step(self, gradients: Sequence[Job], stepped: Job) -> None:
        self._update(gradients, self.met or stepped.arrival, self.step - 1)

    def _update(self, gradients: Sequence[Job], entry: Entry, step: int) -> None:
        is_tuning = self._tuned < self._planned
        rewards = self._pending[not is_tuning]
        scored = (job for job in gradients if self._metric in job.metrics or "diverged" in job.metrics)
        rewards += map(self._rows.compute_reward, scored)
        if len(rewards) >= self._count:
            self._tuned += is_tuning
            if known := [reward for reward in rewards if reward is not None]:
                self._rows.add_update(entry, step, [*rewards], min(0.0, *known), {})
            rewards.clear()
