"""Result records of a run, a replay and a plan."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from ripieno.orchestrator.engine.core.messages import Cause

EXIT_CODE = "exit_code"
"""The tag with the exit code of a command."""

SUBJECT_ROW = "metrics of"
"""The label of the row that names the model to which `Outcome.metrics` belong, in a run that had several."""

STAGES = "stages"
"""The last word of a chain's `Outcome.unit`."""

MAX_WORKERS_SHOWN = 12
"""Maximum number of workers that are reported individually."""


@dataclass(frozen=True, slots=True)
class TimeSaved:
    """Time saved by backup workers, estimated from the journal's timings.

    Attributes:
        full_s: Time for the same number of rounds if each had waited for all workers.
        actual_s: Time that the rounds actually took.
        same_data_s: Time for the same number of gradients if each round had waited for all workers. This takes fewer
            rounds.
        workers: Number of workers whose timings were used: all that were given work.
        unfinished: Workers with an unfinished gradient that ran longer than any they finished. If nonzero, `full_s` and
            `same_data_s` are lower bounds.
    """

    full_s: float
    actual_s: float
    same_data_s: float
    workers: int
    unfinished: int


@dataclass(frozen=True, slots=True)
class Waiting:
    """The time by which a run's steps were longer than the mean worker's computation, and how to reduce it.

    Attributes:
        steps_s: Total time of the steps.
        causes_s: Seconds by cause: `slow_ranks`, `unequal_batches`, `data_loading` and `pauses`. A cause that was not
            measured is missing, and its time is part of the others.
        remedy: The remedy for the largest cause, or "" if that is small.
        balance: The estimated gain from balancing: what it saved, or how to set `train.balance`. "" if there is none.
    """

    steps_s: float
    causes_s: Mapping[str, float]
    remedy: str = ""
    balance: str = ""


@dataclass(frozen=True, slots=True)
class WorkerStats:
    """Statistics of one worker.

    Attributes:
        worker: The worker's name.
        answered: Results for quorums, including failed ones.
        late: Results that arrived after the quorum was met, plus those still overdue when the run ended.
        failed: Work items that failed.
        p50_s: Median time from dispatch to result, including late results, or None. Likewise `p90_s` and `p99_s`.
        ready_s: Setup time before the first work item, or None if the worker never became ready.
    """

    worker: str
    answered: int
    late: int
    failed: int
    p50_s: float | None = None
    p90_s: float | None = None
    p99_s: float | None = None
    ready_s: float | None = None

    @property
    def late_share(self) -> float:
        """Fraction of the worker's results that were late."""
        return min(1.0, self.late / self.answered) if self.answered else 1.0 if self.late else 0.0


@dataclass(frozen=True, slots=True)
class Faults:
    """Failures in a run and the time needed to recover.

    Attributes:
        failures: Failed attempts by cause, such as "lost worker" or "non-finite". Late results do not count.
        retried: Attempts that were retried.
        repeats: Results dropped because they were duplicates or no longer awaited.
        left: Workers that were lost.
        replaced: Workers that joined in place of a lost one.
        worker_s: For each lost worker, the time until it or its replacement delivered a result in time.
        aggregator_s: For each loss of the aggregator, the time until the next round closed.
        engine_s: For each killed engine, the time until the first round closed after resuming.
    """

    failures: Mapping[str, int] = field(default_factory=dict)
    retried: int = 0
    repeats: int = 0
    left: int = 0
    replaced: int = 0
    worker_s: tuple[float, ...] = ()
    aggregator_s: tuple[float, ...] = ()
    engine_s: tuple[float, ...] = ()

    @property
    def rejected(self) -> int:
        """Number of results rejected as non-finite or malformed."""
        return sum(self.failures.get(cause, 0) for cause in (Cause.NON_FINITE, Cause.BAD_REPLY))

    @property
    def any(self) -> bool:
        """True if anything failed."""
        return bool(self.failures or self.repeats or self.left or self.engine_s)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run.

    Attributes:
        run: Name of the run.
        folder: The run's folder.
        outcome: "done", "failed" or "interrupted".
        metrics: Metrics of the final model, such as `test_accuracy`, and `loss`, the last round's training loss.
        rounds: Number of completed rounds.
        done: Progress in `unit`, such as 5.0 epochs.
        unit: Unit of `done` and `total`.
        elapsed_s: Wall time, including the time before a resume.
        goodput: Fraction of worker results that was used.
        time_saved: Time saved by backup workers. None for verbs other than `train`, before the first round closes, and
            if late gradients are interrupted.
        weights_sha256: Hash of the final weights, or "".
        model_file: File with the final weights, or None.
        tracking_uri: MLflow tracking URI without credentials.
        mlflow_run_id: MLflow run ID. Empty if tracking is off or MLflow was never reachable.
        reason: Reason why the run failed or stopped, or "".
        rows: Verb-specific (label, value) rows for the printed summary.
        useful_time: Fraction of worker time, from joining to the end of the run, spent on results that were used.
        workers: Statistics of each worker, most often late first.
        faults: Failures and recovery times.
        peak_memory_bytes: Peak memory of the engine process, or 0 if unknown.
        total_memory_bytes: Sampled peak memory of all processes and shared memory on the engine's host, or 0.
        total: Requested amount in `unit`, or 0 if unknown.
        tags: Verb-specific results, as logged in MLflow tags.
        speed: `samples_per_s` and, if known, `tokens_per_s` and `mfu`.
        unregistered: The values of `registered_as` that MLflow lacks, if the run failed only for that reason. The model
            is saved, and `resume` or `ripieno track sync` registers it without training again.
        waiting: The causes of the waiting time. None unless a `train` run or a script has taken at least ten steps.
    """

    run: str
    folder: Path
    outcome: Literal["done", "failed", "interrupted"]
    metrics: Mapping[str, float]
    rounds: int
    done: float
    unit: str
    elapsed_s: float
    goodput: float
    time_saved: TimeSaved | None = None
    weights_sha256: str = ""
    model_file: Path | None = None
    tracking_uri: str = ""
    mlflow_run_id: str = ""
    reason: str = ""
    rows: tuple[tuple[str, str], ...] = ()
    useful_time: float = 0.0
    workers: tuple[WorkerStats, ...] = ()
    faults: Faults = Faults()
    peak_memory_bytes: int = 0
    total: float = 0.0
    tags: Mapping[str, str] = field(default_factory=dict)
    speed: Mapping[str, float] = field(default_factory=dict)
    total_memory_bytes: int = 0
    unregistered: tuple[str, ...] = ()
    waiting: Waiting | None = None

    @property
    def is_trained(self) -> bool:
        """True if the run is done, or only the registration of its model is missing."""
        return self.outcome == "done" or bool(self.unregistered)

    @property
    def exit_code(self) -> int:
        """The exit code of `ripieno run`: 0 if done, 130 if interrupted, and else 1 or a failed command's own."""
        return {"done": 0, "interrupted": 130}.get(self.outcome, int(self.tags.get(EXIT_CODE, 1)))


@dataclass(frozen=True, slots=True)
class ReplayResult:
    """The result of replaying a run from its journal.

    Attributes:
        run: Name of the run.
        wakes: Number of journal entries replayed.
        decisions: Number of decisions compared.
        differing: A description of each decision that differs.
        weights_sha256: Hash of the replayed weights.
        journalled_sha256: Hash of the original weights.
        ended: False if the journal has no end record, and thus no weights to compare with.
        exact: True if the weights must be bit-identical too. That needs the run's device, and on GPUs
            `deterministic: strict`.
        needs: The code version that is guaranteed to reproduce the run, if it is not the current one.
        unmade: Reason why the weights could not be recomputed here, such as unavailable data, or "".
    """

    run: str
    wakes: int
    decisions: int
    differing: tuple[str, ...]
    weights_sha256: str
    journalled_sha256: str
    ended: bool = True
    exact: bool = True
    needs: tuple[str, ...] = ()
    unmade: str = ""

    @property
    def same(self) -> bool:
        """True if all decisions match and, where the run guarantees it, the final weights too."""
        return not self.differing and (not self.exact or self.journalled_sha256 in ("", self.weights_sha256))


@dataclass(frozen=True, slots=True)
class Plan:
    """Description of what a run would do.

    Attributes:
        task: Import path of the task, or "" for a merge of files.
        rows: Verb-specific (label, value) rows.
        parameters: Number of model parameters.
        cluster: Cluster address, "this machine", or "" if no cluster is needed.
        needs: Required resources by name.
        has: Available resources by name.
        warnings: Problems that would not stop the run.
        location: The `value` and `reason` of each choice of where the run executes and logs.
    """

    task: str
    rows: Sequence[tuple[str, str]]
    parameters: int
    cluster: str
    needs: Mapping[str, float]
    has: Mapping[str, float]
    state: Path
    tracking_uri: str
    warnings: Sequence[str] = ()
    location: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
