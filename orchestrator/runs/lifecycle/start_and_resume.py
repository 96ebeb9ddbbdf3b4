"""Entry points that start or resume a run or a chain of runs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import chdir
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Protocol, TypeAlias

from ripieno.orchestrator.engine.core.engine_interfaces import Observer
from ripieno.orchestrator.engine.storage.private_working_directory import PrivateDirectory
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.records.migrations.translated_tune import refuse_translated_tune_run
from ripieno.orchestrator.records.stored_run_reader import RecordedRun
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle import run_lifecycle
from ripieno.orchestrator.runs.lifecycle.controller_heartbeat import send_heartbeats
from ripieno.orchestrator.runs.lifecycle.existing_run_detection import has_started
from ripieno.orchestrator.runs.lifecycle.external_program_launch import describe_command_members
from ripieno.orchestrator.runs.lifecycle.multi_stage_run import resume_chain, run_chain
from ripieno.orchestrator.runs.lifecycle.stop_signal import NeverStop, Stop, StopBeforeRestart
from ripieno.orchestrator.runs.location.decision import choose_location
from ripieno.orchestrator.runs.location.entry_points import STORED_RUN, Call
from ripieno.orchestrator.runs.preflight.check_cluster_capacity import require_capacity
from ripieno.orchestrator.runs.verb_registry import get_verb
from ripieno.orchestrator.runtime.environment.environment_activation import activate_environment
from ripieno.orchestrator.runtime.user_code.callback_api import Callback
from ripieno.orchestrator.runtime.workers.python_hash_seed import ensure_hash_seed
from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart
from ripieno.orchestrator.runtime.workers.worker_launch import make_ray_pool_opener
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.memory_overrides import get_memory_overrides, with_memory_overrides
from ripieno.orchestrator.spec.multi_stage_specs import list_stage_names
from ripieno.orchestrator.tracking.mlflow_destination import export_on
from ripieno.orchestrator.tracking.mlflow_preflight import check_tracking

Runner: TypeAlias = Callable[[Sequence[Observer], Stop], Outcome]
"""A callable that executes a run with the given observers and stop signal."""


class RunWrapper(Protocol):
    """A wrapper that executes one run and displays its progress. Called once per stage of a chain."""

    def __call__(self, spec: Spec, runner: Runner) -> Outcome: ...


def run_unobserved(spec: Spec, runner: Runner) -> Outcome:
    """Execute a run without observers or a stop signal."""
    return runner((), NeverStop())


def launch_run(
    spec: Spec,
    prestart: Prestart,
    *,
    name: str | None = None,
    watch: RunWrapper = run_unobserved,
    callbacks: Sequence[Callback] = (),
) -> Outcome:
    """Start a run or chain from a validated spec. `name` defaults to a new ID. Raises as `run_lifecycle.start`."""
    prestart.begin(spec)
    check_tracking(spec, "start", prestart.fork_server)
    engine = _Launcher(prestart, watch, callbacks)
    with export_on(prestart.address):
        if spec.then:
            return run_chain(spec, do=partial(engine.run_stage, spec), name=name, fork_server=prestart.fork_server)
        return engine.start(spec, name)


def resume_run(
    run: RecordedRun, prestart: Prestart, *, watch: RunWrapper = run_unobserved, callbacks: Sequence[Callback] = ()
) -> Outcome:
    """Resume a run or chain with the resources in its spec. Return the stored outcome if it is already done.

    Cluster capacity is checked again, because the cluster may have changed. May re-execute this process; see
    `ensure_hash_seed`.

    Raises:
        NoPlace: The cluster cannot hold the run. See also `run_lifecycle.resume`.
    """
    ensure_hash_seed(run.started.hash_seed)
    folder, before = run.files.path, load_outcome(run.files.path)
    if before is None or before.outcome != "done":
        state = run.files.state.absolute()
        refuse_translated_tune_run(run.files, run.spec)
        if private := PrivateDirectory.find(run.started.folder):  # a submitted run may resume without its controller
            private.prepare()
        activate_environment(run.spec, run.files.state, Path(run.started.folder))
        prestart.is_resuming = True
        prestart.begin(run.spec)
        with chdir(run.started.folder if Path(run.started.folder).is_dir() else "."):  # tracking.uri may be relative
            stored = run.spec.model_copy(update={"state": str(state)})
            choose_location(Call(STORED_RUN), stored).warn()
            check_tracking(stored, "resume", prestart.fork_server)
    require_capacity(run.spec, prestart)
    engine = _Launcher(prestart, watch, callbacks)
    with export_on(prestart.address):
        if run.spec.then:
            return resume_chain(
                folder, run.spec.resources, do=partial(engine.run_stage, run.spec), fork_server=prestart.fork_server
            )
        return engine.resume(run.spec, folder)


@dataclass(frozen=True, slots=True)
class _Launcher:
    """Starts and resumes single runs under a `RunWrapper`."""

    prestart: Prestart
    watch: RunWrapper
    callbacks: Sequence[Callback] = ()
    has_next_stage: bool = False

    def run_stage(self, chain: Spec, spec: Spec, run: str, parent: str) -> Outcome:
        """Start or resume one stage of a chain; given `chain`, it is a `StageRunner`."""
        files = RunFolder(Path(spec.state).resolve() / run)
        names = list_stage_names(chain, parent)
        stage = replace(self, has_next_stage=run != names[-1])
        spec = with_memory_overrides(spec, get_memory_overrides(chain, names.index(run)))
        if not has_started(files):
            return stage.start(spec, run, parent)
        return stage.resume(spec.model_copy(update={"allow_changed_data": chain.allow_changed_data}), files.path)

    def start(self, spec: Spec, name: str | None, parent: str = "") -> Outcome:
        return self._run_observed(
            spec, partial(run_lifecycle.start, spec, name=name, parent=parent, gpu=self.prestart.gpu)
        )

    def resume(self, spec: Spec, folder: Path) -> Outcome:
        execute = partial(run_lifecycle.resume, folder, spec.resources, memory=get_memory_overrides(spec))
        return self._run_observed(spec, partial(execute, allow_changed_data=spec.allow_changed_data))

    def _run_observed(self, spec: Spec, execute: Callable[..., Outcome]) -> Outcome:
        def run_engine(observers: Sequence[Observer], stop: Stop) -> Outcome:
            heartbeats = send_heartbeats(spec, stop, has_next_stage=self.has_next_stage)
            with heartbeats as (scaling, heartbeat, stop_signal, report_release):
                if spec.command and not spec.schedule.requeue:
                    stop_signal = guard = StopBeforeRestart(stop_signal)
                    observers = [*observers, guard]
                describe = get_verb(spec).members
                if spec.runs_command:
                    describe = partial(describe_command_members, stopped=stop_signal)
                return execute(
                    open_pool=make_ray_pool_opener(self.prestart, scaling, stop_signal, describe),
                    observers=[*observers, *heartbeat],
                    stop=stop_signal,
                    callbacks=self.callbacks,
                    report_release=report_release,
                    fork_server=self.prestart.fork_server,
                )

        return self.watch(spec, run_engine)
