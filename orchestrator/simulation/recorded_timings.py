"""The timings and steps of a finished run, from its journal."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from ripieno.orchestrator.core.event_and_action_types import Actions, EventBatch
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.replay.journal_replay import replay_actions
from ripieno.orchestrator.replay.stored_run_reader import read_replayable
from ripieno.orchestrator.simulation.cluster_assumptions import CannotSimulate
from ripieno.orchestrator.simulation.recorded_step_metrics import Step, StepRecorder
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.summary.worker_timings import Timings
from ripieno.orchestrator.verbs.state_machine_factory import build_core
from ripieno.orchestrator.worker_pools.latency_models import Latency, Model, Trace
from ripieno.trainers.training.training_loop_options import StepOptions, encode_options


class RecordedRun(NamedTuple):
    """A finished run's name, spec, timings and steps."""

    run: str
    spec: Spec
    timings: Timings
    watch: StepRecorder

    @property
    def mean_s(self) -> float:
        """Mean round-trip time of a gradient."""
        round_trips = [seconds for times_s in self.timings.collect_gradient_times().values() for seconds in times_s]
        return sum(round_trips) / len(round_trips)

    def latency(self, workers: int) -> Latency:
        """Build a latency model that resamples each worker's recorded round trips. Extra workers reuse them in turn."""
        traces: list[Model] = [Trace(times_s) for times_s in self.timings.collect_gradient_times().values()]
        others_s = self.timings.other_work_s
        if "load" in others_s:  # a collective exchange: one work item stands for all that follows the quorum
            others_s = {**others_s, "aggregate": self.timings.tails_s}
        return Latency(
            by_worker={number: traces[number % len(traces)] for number in range(workers)},
            by_kind={kind: Trace(elapsed) for kind, elapsed in others_s.items()},
        )

    def steps(self, spec: Spec) -> list[Step]:
        """Return the recorded steps, or [] if `spec` trains differently or they lack gradient statistics."""
        recorded, other = spec.train, self.spec.train
        assert recorded is not None
        assert other is not None
        if (
            recorded.optimizer != other.optimizer
            or encode_options(recorded, StepOptions) != encode_options(other, StepOptions)
            or other.local_steps > 1
        ):
            return []
        steps = self.watch.steps
        return steps if any(step.variance is not None and step.reach is not None for step in steps) else []


def read_recorded_run(folder: Path, spec: Spec) -> RecordedRun:
    """Read a run that has the same task, model and batch size as `spec` and did not interrupt late gradients.

    Raises:
        CannotSimulate, JournalDamaged, DecisionMismatch.
    Cost: one replay of the run's decisions.
    """
    run = read_replayable(folder)
    found = RecordedRun(run.files.run, run.spec, Timings(), StepRecorder())
    _require_comparable(found, spec)
    try:
        for batch, actions in replay_actions(build_core(run.spec), run.journal.records(), run.started.code):
            record_entry(found, batch, actions)
    except RunFailed:
        pass  # the timings before the failure are still valid
    if not found.timings.gradients_s or not found.watch.init:
        raise CannotSimulate(
            f"--trace: run {found.run} computed no gradient. Use a run with at least one training step."
        )
    return found


def record_entry(found: RecordedRun, batch: EventBatch, actions: Actions) -> None:
    """Record one journal entry."""
    found.timings.observe(batch, actions)
    found.watch.observe(actions)


def _require_comparable(found: RecordedRun, spec: Spec) -> None:
    other, recorded = found.spec.train, spec.train
    assert recorded is not None
    if other is None:
        raise CannotSimulate(f"--trace: run {found.run} is a {found.spec.verb} run. Use a train run.")
    if other.late == "interrupt":
        raise CannotSimulate(
            f"--trace: run {found.run} has `train.late: interrupt`, so its slowest gradients never finished and their "
            "timings are unknown. Use a run with `train.late: drop`, or use --latency."
        )
    for setting, recorded_value, current_value in (
        ("task", found.spec.task, spec.task),
        ("train.model", other.model, recorded.model),
        ("train.batch_size", other.batch_size, recorded.batch_size),
        ("train.local_steps", other.local_steps, recorded.local_steps),
    ):
        if recorded_value != current_value:
            raise CannotSimulate(
                f"--trace: run {found.run} has {setting} {recorded_value}, but your spec has {current_value}, "
                "so the timings do not apply. "
                "Use a run of the same spec, or use --latency."
            )
