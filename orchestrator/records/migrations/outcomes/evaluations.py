"""The metrics of whole evaluations, from the results of their parts."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import ceil, inf, nan
from typing import Any

from ripieno.orchestrator.engine.core.messages import Row
from ripieno.orchestrator.records.migrations.outcomes.journal_window import Job, find_last
from ripieno.orchestrator.records.migrations.outcomes.old_run import OldRun

EVALUATE = "evaluate"
VALIDATION, TEST = "validation", "test"
WEIGHT, FINGERPRINT = "weight.", "likeness."
PART_SAMPLES = 1000


def is_evaluation_part(job: Job) -> bool:
    metrics = job.metrics
    if not job.succeeded or "samples" not in metrics or not job.result.outputs.keys() <= {"collected"}:
        return False
    return not ({"norm2", "diverged"} & metrics.keys() or any(name.startswith("metric.") for name in metrics))


def read_split_sizes(metrics: Mapping[str, float]) -> dict[str, int]:
    """Return the number of samples of each split, from the result of "init"."""
    return {name.removesuffix("_samples"): int(count) for name, count in metrics.items() if name.endswith("_samples")}


def average_parts(parts: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the weighted mean of each metric over the parts that report it."""
    sums: dict[str, float] = {}
    weights: dict[str, float] = {}
    means: dict[str, float] = {}
    for part in parts:
        for name, mean in part.items():
            if name == "samples" or name.startswith((WEIGHT, FINGERPRINT)):
                continue
            means[name] = mean
            if (weight := part.get(WEIGHT + name, part["samples"])) > 0:
                sums[name] = sums.get(name, 0.0) + mean * weight
                weights[name] = weights.get(name, 0.0) + weight
    means |= {name: total / weights[name] for name, total in sums.items()}
    return dict.fromkeys(means, nan) if any(WEIGHT in part for part in parts) else means


@dataclass(slots=True)
class Evaluation:
    """The parts of one evaluation. `metrics` is set once it is complete."""

    split: str
    step: int
    parts: list[Mapping[str, float]] = field(default_factory=list)
    jobs: list[Job] = field(default_factory=list)
    metrics: dict[str, float] = field(default_factory=dict)

    @property
    def samples(self) -> float:
        return sum(part["samples"] for part in self.parts)


class EvaluationParts:
    """Groups parts into evaluations, in request order. `take` receives each complete one.

    Attributes:
        samples: The size of each split.
    """

    def __init__(self, run: OldRun, take: Callable[[Evaluation], None], samples: Mapping[str, int]) -> None:
        self.samples = samples
        self._run = run
        self._take = take
        self._open: Evaluation | None = None
        self._unsummarized: list[Evaluation] = []

    def continue_from(self, stored: Mapping[str, Any] | None) -> None:
        """Take the evaluation that was running at a snapshot."""
        if stored:
            self._open = Evaluation(stored["split"], stored["step"], [*stored["parts"].values()])

    def request(self, job: Job, step: int) -> bool:
        """Take any job, which was requested after this step. Return whether it belongs to an evaluation."""
        if job.kind == EVALUATE:
            self._add_part(job, step)
            return True
        if not (self._unsummarized and job.kind == "unknown" and job.succeeded and job.metrics):
            return False
        evaluation = min(self._unsummarized, key=lambda waiting: find_last(waiting.jobs).order)
        if job.result.outputs or not average_parts(evaluation.parts).keys() <= job.metrics.keys():
            return False
        self._unsummarized.remove(evaluation)
        job.kind = "summarise"
        evaluation.jobs.append(job)
        self._complete(evaluation, job.metrics)
        return True

    def _add_part(self, job: Job, step: int) -> None:
        named = next((split for split in (VALIDATION, TEST) if FINGERPRINT + split in job.metrics), "")
        evaluation = self._open
        if evaluation and job.metrics["samples"] == PART_SAMPLES > self.samples[evaluation.split] - evaluation.samples:
            del evaluation.parts[0], evaluation.jobs[:1]  # it was a single part of another evaluation
        if evaluation is None or not self._continues(evaluation, job, step, named):
            evaluation = Evaluation(named or self._infer_split(job), step)
        evaluation.parts.append(job.metrics)
        evaluation.jobs.append(job)
        self._open = evaluation if evaluation.samples < self.samples.get(evaluation.split, 0) else None
        if self._open is None and job.result.outputs:
            self._unsummarized.append(evaluation)
        elif self._open is None:
            self._complete(evaluation, average_parts(evaluation.parts))

    def _infer_split(self, job: Job) -> str:
        """Return the split of an evaluation without a fingerprint. The test has a finished run's last work ids."""
        final = self._run.newest.strategy if self._run.outcome else {}
        is_last = job.id >= final.get("next_id", inf) - ceil(self.samples.get(TEST, 0) / PART_SAMPLES)
        return TEST if is_last or not self.samples.get(VALIDATION) else VALIDATION

    def _continues(self, evaluation: Evaluation, job: Job, step: int, split: str) -> bool:
        """Return False if the evaluation was abandoned. While training goes on, its parts run one at a time."""
        expected = min(PART_SAMPLES, self.samples.get(evaluation.split, 0) - evaluation.samples)
        overtakes = any(job.latest.number < last.arrival.number for last in evaluation.jobs[-1:])
        is_other = split not in ("", evaluation.split) or (overtakes and step != evaluation.step)
        return job.metrics["samples"] == expected and not is_other and evaluation.samples % PART_SAMPLES == 0

    def _complete(self, evaluation: Evaluation, metrics: Mapping[str, float]) -> None:
        evaluation.metrics = dict(metrics)
        self._take(evaluation)


class EvaluationRows:
    """Gives each evaluation a row. A final model's validation and test, which run at once, share one.

    Args:
        validates_first: The last validation chooses the final model, so the test follows it.
    """

    def __init__(self, run: OldRun, samples: Mapping[str, int], *, validates_first: bool = False) -> None:
        self.parts = EvaluationParts(run, self._add_row, samples)
        self._shares_row = run.layout.names_splits and not validates_first
        self._latest: tuple[Evaluation, Job, Row] | None = None

    def _add_row(self, evaluation: Evaluation) -> None:
        last = find_last(evaluation.jobs)
        metrics = {f"{evaluation.split}_{name}": value for name, value in evaluation.metrics.items()}
        if self._latest is not None:
            earlier, job, row = self._latest
            is_shared = self._shares_row and earlier.step == evaluation.step and earlier.split != evaluation.split
            if (is_shared or evaluation.jobs[0].latest.number < job.arrival.number) and job.arrival.rows:
                job.arrival.rows.remove((job.position, row))  # it is part of this one, or was abandoned for it
                if earlier.step == evaluation.step:
                    metrics = {**row.metrics, **metrics}
                    last = find_last((job, last))
        self._latest = evaluation, last, Row(evaluation.step, metrics)
        last.add_row(self._latest[2])
