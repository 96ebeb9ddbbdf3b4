"""The lifecycle of a single run on real workers, from start or resume to its outcome."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import structlog

from ripieno._shared.run_format import FORMAT
from ripieno._shared.warning_kinds import emit_declared
from ripieno.cluster.forkserver import ForkServer
from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.engine_interfaces import Observer, Pool, Strategy
from ripieno.orchestrator.engine.core.messages import DEVICE, TRACKING, Actions, EventBatch
from ripieno.orchestrator.engine.journal.backup import read_backup_record
from ripieno.orchestrator.engine.journal.code_version import get_code_version
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.records import Ended, Resumed, Snapshot
from ripieno.orchestrator.engine.outcomes.outcome_records import EngineStart
from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.engine.storage.run_folder import RunFolder, get_shared_memory_path, locate_part
from ripieno.orchestrator.engine.storage.safe_file_writes import private_files
from ripieno.orchestrator.engine.storage.withheld_values import hide_values
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import find_live_refs, find_root_refs
from ripieno.orchestrator.engine.worker_pools.command_hang_detection import HangDetector
from ripieno.orchestrator.engine.worker_pools.export_storage import ExportStorage
from ripieno.orchestrator.engine.worker_pools.in_process_pool import DebugPool
from ripieno.orchestrator.engine.worker_pools.remote_pool import RemotePool
from ripieno.orchestrator.engine.worker_pools.worker_demand import DemandPublisher
from ripieno.orchestrator.errors import DataChanged, NoPlace, RunFailed
from ripieno.orchestrator.records.migrations.conversion import convert_in_place
from ripieno.orchestrator.records.statistics.run_statistics import Summary
from ripieno.orchestrator.records.statistics.time_saved import estimate_time_saved
from ripieno.orchestrator.records.stored_outcomes import OutcomeFollower
from ripieno.orchestrator.records.stored_run_reader import (
    RecordedRun,
    read_run,
    require_folders,
    require_records,
)
from ripieno.orchestrator.records.stored_specs import parse_stored
from ripieno.orchestrator.records.summary.model_hash_verification import hash_model_files
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.advisor_attachment import attach_advisor
from ripieno.orchestrator.runs.lifecycle.callback_runner import CallbackRunner
from ripieno.orchestrator.runs.lifecycle.checkpoint_freeing import (
    free_checkpoints,
    remove_checkpoints,
    serve_checkpoints,
)
from ripieno.orchestrator.runs.lifecycle.checkpoint_writing import CheckpointFiles, ModelWriter
from ripieno.orchestrator.runs.lifecycle.choice_threads import attach_choice_threads
from ripieno.orchestrator.runs.lifecycle.engine_event_loop import Engine, freeze_gc, reconcile, run_now
from ripieno.orchestrator.runs.lifecycle.existing_run_detection import clean_up_failed_start
from ripieno.orchestrator.runs.lifecycle.external_program_launch import (
    make_tracking_variables,
    receive_outputs,
    remove_autosaves,
)
from ripieno.orchestrator.runs.lifecycle.final_artifacts import (
    finish_failed_run,
    write_model,
    write_results,
    write_table,
    write_timing_results,
)
from ripieno.orchestrator.runs.lifecycle.final_status_reporting import TRACKER_TIMEOUT_S, RunEnd, report_outcome
from ripieno.orchestrator.runs.lifecycle.memory_monitor import MemoryMonitor
from ripieno.orchestrator.runs.lifecycle.order_inbox import OrderInbox
from ripieno.orchestrator.runs.lifecycle.outcome_recording import OutcomeRecorder, record_outcomes
from ripieno.orchestrator.runs.lifecycle.recovery_and_export_executor import DirectExecutor
from ripieno.orchestrator.runs.lifecycle.restore_from_journal import (
    backfill_tracker,
    log_device_change,
    log_repeated_work,
    recompute,
    recover_values,
    require_same_data,
    restore_core,
)
from ripieno.orchestrator.runs.lifecycle.result_preloading import ResultPreloader
from ripieno.orchestrator.runs.lifecycle.run_backup import back_up_run
from ripieno.orchestrator.runs.lifecycle.run_folder_creation import (
    build_start_record,
    create_run_folder,
    describe_this_machine,
    end_journal,
    format_now,
    get_done_outcome,
    get_model_files,
    name_device,
)
from ripieno.orchestrator.runs.lifecycle.run_storage_handles import OpenRun, open_run
from ripieno.orchestrator.runs.lifecycle.snapshot_weights import name_weights
from ripieno.orchestrator.runs.lifecycle.stop_signal import NeverStop, Stop
from ripieno.orchestrator.runs.lifecycle.superseded_trials import mark_superseded, set_aside_trials
from ripieno.orchestrator.runs.lifecycle.trial_publishing import publish_finished_trials, publish_trials
from ripieno.orchestrator.runs.lifecycle.worker_log_collection import RunOutput
from ripieno.orchestrator.runs.lifecycle.worker_release import ReportRelease, ignore_release, release_workers
from ripieno.orchestrator.runs.lifecycle.worker_start import (
    StartAbandoned,
    abandon_without_workers,
    await_workers,
    check_replacements,
)
from ripieno.orchestrator.runs.replay.dataset_change_detection import DataWatch
from ripieno.orchestrator.runs.replay.mlflow_sync import retry_registration
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runs.verb_registry import Verb, get_verb
from ripieno.orchestrator.runtime.models.previous_stage_artifacts import resolve_previous
from ripieno.orchestrator.runtime.user_code.callback_api import Callback
from ripieno.orchestrator.runtime.user_code.import_path import list_script_folders
from ripieno.orchestrator.runtime.user_code.kept_code import keep_new_code, keep_resumed_code, use_run_code
from ripieno.orchestrator.runtime.user_code.working_directory import use_original_directory
from ripieno.orchestrator.runtime.workers.start_report import start_reporter
from ripieno.orchestrator.runtime.workers.worker_launch import OpenPool
from ripieno.orchestrator.runtime.workers.worker_scaling import follows_demand
from ripieno.orchestrator.search.strategy.advised_search import keep_missed_calls
from ripieno.orchestrator.search.strategy.search_steering import SteeredSearch
from ripieno.orchestrator.search.task_trial_runs import record_validations
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.memory_overrides import MemoryOverrides, with_memory_overrides
from ripieno.orchestrator.spec.shared_sections import Resources
from ripieno.orchestrator.tracking import FinalRecord, Tracker, load_final
from ripieno.orchestrator.tracking.mlflow_destination import get_destination
from ripieno.trainers.tasks.source_code_hashes import hash_sources

RARELY_SAMPLED, SPILL_INTERVAL_S = 0.1, 10.0
MIN_INTERVAL_S = 30.0
MAX_TIME_FRACTION = 0.03
"""By default, snapshots are at least `MIN_INTERVAL_S` apart and take at most this fraction of the run time."""

AFTER_FAILURE_S = 10.0
"""Time to wait for a worker that saves a failed run's model. The run may have failed because there is none."""

SLOW_S = 5.0
"""A snapshot that takes longer is logged."""

_log = structlog.get_logger()


@private_files()
def start(
    spec: Spec,
    *,
    open_pool: OpenPool,
    observers: Sequence[Observer] = (),
    name: str | None = None,
    stop: Stop | None = None,
    parent: str = "",
    fork_server: ForkServer | None = None,
    gpu: str = "",
    callbacks: Sequence[Callback] = (),
    report_release: ReportRelease = ignore_release,
) -> Outcome:
    """Start a run and drive it until it finishes, fails or is stopped.

    Args:
        name: Run ID; generated if None.
        parent: See `Started`.
        fork_server: This host's fork server, used to start the tracker process.
        callbacks: Called after those that the spec names.
        gpu: The name of the workers' GPU, if it is known.

    Raises:
        RunExists: A run of that name exists in the state folder.
        RunExistsInStorage: A run of that name exists in the spec's storage.
        OSError: The state folder is not writable, or the storage is not readable.
        BadInput: An input named by the spec is missing or invalid.
    """
    _configure_torch(spec)
    spec = get_verb(spec).resolved(resolve_previous(spec))
    files = create_run_folder(spec, name, is_stage=bool(parent))
    with (
        clean_up_failed_start(files),
        closing(FileJournal(files.journal, files.run)) as journal,
        keep_new_code(files, _list_script_folders(spec, str(Path.cwd()))),
    ):
        started = build_start_record(spec, files.run, parent, gpu)
        with (
            back_up_run(spec, files, journal, is_stage=bool(started.parent), stopped=stop or bool) as backup,
            open_run(files, spec, started, journal, backup) as run,
        ):
            checksums = run.store_inputs()
            journal.append(started._replace(spec=hide_values(started.spec), given=run.values.checksums(checksums)))
            journal.sync()
            return _run_to_outcome(
                run,
                None if spec.of_files else build_core(spec),
                RunHooks(open_pool, observers, stop or NeverStop(), fork_server, callbacks, report_release),
            )


@private_files()
def resume(
    folder: Path,
    resources: Resources | None = None,
    *,
    memory: MemoryOverrides | None = None,
    allow_changed_data: bool = False,
    open_pool: OpenPool,
    observers: Sequence[Observer] = (),
    stop: Stop | None = None,
    fork_server: ForkServer | None = None,
    callbacks: Sequence[Callback] = (),
    report_release: ReportRelease = ignore_release,
) -> Outcome:
    """Resume a run from the end of its journal. Return the stored outcome if it is already done.

    A failed run resumes from just before the failure, since the cause may have been fixed.

    Args:
        resources: New resources; None keeps the original ones.
        memory: New settings that only affect memory.
        allow_changed_data: Continue on changed data, even if the run's own spec does not allow that.

    Raises:
        DataChanged: The data differ from those that the run has read.
        JournalHeld: Another engine is running it.
        JournalDamaged: Neither a valid snapshot nor a complete journal remains.
    """
    recorded = read_run(folder)
    files = RunFolder(recorded.files.path.absolute())
    require_folders(files)  # report damage before writing anything
    if (before := load_outcome(files.path)) is None or not before.is_trained:
        require_records(recorded)
    with clean_up_failed_start(files), closing(FileJournal(files.journal, files.run)) as journal:
        started = recorded.started
        (last,) = journal.records(since=journal.position - 1)
        if (outcome := get_done_outcome(last, files)) is not None:
            return complete_done_run(recorded, journal, outcome, stop or bool)
        if recorded.format < FORMAT:
            convert_in_place(files, started, recorded.spec, recorded.format)
        is_trained = isinstance(last, Ended) and last.outcome == "done"  # new code would not fit its weights
        scripts = _list_script_folders(recorded.spec, started.folder)
        use_code = use_run_code if is_trained else partial(keep_resumed_code, others=scripts)
        with use_original_directory(started), use_code(files, started):
            spec = parse_stored(started.spec)
            spec = spec.resume_with(resources or spec.resources).model_copy(update={"state": str(files.state)})
            spec = with_memory_overrides(spec, memory or MemoryOverrides())
            spec = spec.model_copy(update={"allow_changed_data": True}) if allow_changed_data else spec
            _configure_torch(spec)
            with (
                back_up_run(spec, files, journal, is_stage=bool(started.parent), stopped=stop or bool) as backup,
                open_run(files, spec, started, journal, backup) as run,
            ):
                return _run_to_outcome(
                    run,
                    None,
                    RunHooks(open_pool, observers, stop or NeverStop(), fork_server, callbacks, report_release),
                )


def _list_script_folders(spec: Spec, cwd: str) -> list[str]:
    return list_script_folders(spec.model_dump(include={"command": {"args"}, "search": {"command"}}), cwd)


def _configure_torch(spec: Spec) -> None:
    """Apply the spec's torch settings, unless the run does not use torch here. Importing it takes seconds."""
    if spec.search is None or not spec.searches_objective or spec.search.sampler == "gp":
        from ripieno.trainers import make_deterministic

        make_deterministic(spec.threads, spec.determinism)


def complete_done_run(
    run: RecordedRun, journal: FileJournal, outcome: Outcome, stopped: Callable[[], bool] = bool
) -> Outcome:
    """Repeat the registration and the upload of a finished run or chain, if they failed."""
    if not run.spec.storage or (read_backup_record(run.files).complete and not outcome.unregistered):
        return retry_registration(outcome)
    with use_original_directory(run.started), back_up_run(run.spec, run.files, journal, stopped=stopped):
        return retry_registration(outcome)


@dataclass(frozen=True, slots=True)
class RunHooks:
    """The caller's hooks into a run: worker pool, observers, stop signal, fork server and callbacks."""

    open_pool: OpenPool
    observers: Sequence[Observer]
    stop: Stop
    fork_server: ForkServer | None
    callbacks: Sequence[Callback] = ()
    report_release: ReportRelease = ignore_release


def _run_to_outcome(run: OpenRun, core: Core | None, hooks: RunHooks) -> Outcome:
    """Run until the end, a failure or a stop. If `core` is None, restore it from the journal."""
    run.backup.request()
    if run.spec.of_files:
        return _run_file_merge(run, hooks)
    ending, resumed, session_summary = RunEnd("interrupted"), core is None, Summary()
    tracker = _start_tracker(run, hooks.fork_server)
    callbacks = CallbackRunner(run, hooks.callbacks)
    recording: list[Observer] = [*([] if resumed else [session_summary]), *([tracker] if tracker else [])]
    executor = DirectExecutor(run.spec, run.started.paths, run.values)
    writer = ModelWriter(executor)
    preloader = ResultPreloader(run.verb.result_modules)
    memory = MemoryMonitor(
        hooks.fork_server.name if hooks.fork_server else None, get_shared_memory_path(run.files.path)
    )
    output = RunOutput(run.files, serve_checkpoints(run), receive_outputs(run.started, run.spec, run.files))
    with memory, output, ExitStack() as outcome_log, ExitStack() as workers:
        release = partial(release_workers, workers, hooks.report_release, run.started)
        for notice in run.verb.notices(run.spec):
            emit_declared(notice)
        try:
            with keep_missed_calls():
                restored, lost, goes_back = (core, None, False) if core else restore_core(run)
            name = run.started.parent or run.files.run
            data_watch = DataWatch(run.spec, run.files.path, restored, run=name, is_resumed=resumed)
            # the workers of a finished run still describe its model
            pool = None if restored.finished and not run.spec.task else _open_pool(run, hooks, executor, workers)
            if tracker and isinstance(pool, RemotePool):
                pool.usage.log_metrics = tracker.log_system_metrics
                pool.add_record = output.add_record
            if isinstance(pool, RemotePool) and start_reporter.can_requeue:
                await_workers(restored, pool, hooks.stop)
            device = _check_device(run, restored, executor) if resumed else ""
            if lost is not None and ((lost.work_items and run.spec.task) or not restored.finished):
                require_same_data(data_watch, executor)
            if lost is not None:
                with abandon_without_workers(hooks.stop):
                    recompute(lost, executor, find_live_refs(restored), "the previous engine")
            if isinstance(pool, DebugPool):
                executor.execute_here = pool.executor
            start_reporter.report_beginning()
            core = restored
            if goes_back:
                log_repeated_work(run, core)
                if isinstance(core.strategy, SteeredSearch):
                    mark_superseded(core.strategy.trials, output.add_record)
                    set_aside_trials(run.files, run.spec.storage, core.strategy.trials, run.journal.fence)
            outcomes = outcome_log.enter_context(record_outcomes(run, core))
            if resumed and tracker:
                backfill_tracker(run, tracker)
            if resumed and core.finished:
                publish_finished_trials(run, outcomes.log, core.strategy)
            if tracker:
                tracker.follow(run.verb.children(run.spec, core.strategy))
            watching = [*hooks.observers, *recording, callbacks, preloader, WarningLog(run.verb, core.strategy)]
            watching[:0] = record_validations(run.spec, core.strategy, output.add_record)
            watching.append(data_watch)
            watching.append(CheckpointFiles(run, core.strategy, writer, callbacks.report_checkpoint))
            if isinstance(pool, RemotePool) and follows_demand(run.spec):
                watching.insert(0, DemandPublisher(core, partial(setattr, pool, "demand")))
            if (
                pool is None
                or core.finished
                or _drive_core(
                    run, core, pool, hooks.stop, watching, callbacks, outcomes, executor, device, goes_back=goes_back
                )
            ):
                ending = RunEnd("done")
                write_model(run, ending, core.strategy, writer)
                if tracker and (model := get_model_files(run.spec, run.files)):
                    tracker.send_model(model)
                if run.spec.search is None or not run.spec.task:  # the results of a task's search include more models
                    release("done")
                preloader.wait()
                write_table(run, ending, core.strategy)
                write_results(run, ending, core.strategy, writer, partial(release, "done"))
                release("done")
                end_journal(run.journal, _build_end_record(run, ending, core))
                run.backup.is_ending = True
                run.backup.request()
                if run.spec.command is not None:
                    remove_autosaves(run.spec, run.files)
                remove_checkpoints(run)
                # a later run may continue from these
                run.values.retain({*core.strategy.list_live_refs()} if run.spec.train else ())
        except StartAbandoned:
            ending = RunEnd("interrupted")
        except DataChanged:
            if tracker:  # its writer would otherwise outlive this call, and at last mark the run as abandoned
                tracker.finish(load_final(run.files.path) or FinalRecord("interrupted"), TRACKER_TIMEOUT_S)
            raise
        except RunFailed as failed:
            executor.patience_s = AFTER_FAILURE_S
            if not run.spec.task:
                release("failed")
            preloader.wait()
            ending = finish_failed_run(run, core, failed, writer)
            if core is not None:  # otherwise the restore failed and the journal is unchanged
                end_journal(run.journal, _build_end_record(run, ending, core, failed.reason))
        release(ending.outcome)
    summary = _summarize_whole_run(run, ending) if resumed else session_summary
    if run.verb.detects_stragglers:
        with ending.tolerate_failure("the time saved by backup workers"):
            summary.time_saved = estimate_time_saved(run.spec, summary.full_quorum)
    write_timing_results(run, ending, summary)
    if core is not None:
        ending.orders = [answer.text for answer in core.state.answers.values() if answer.is_accepted]
    callbacks.report_end(ending, summary, "" if core is None else core.state.stopped_by)
    return report_outcome(run, ending, summary, tracker, memory.peak_bytes)


def _run_file_merge(run: OpenRun, hooks: RunHooks) -> Outcome:
    """Run a merge of files, which needs no core or workers."""
    from ripieno.orchestrator.runs.lifecycle.model_file_merge_run import merge_files

    summary, tracker = Summary(), _start_tracker(run, hooks.fork_server)
    start_reporter.report_beginning()
    ending, models = merge_files(run, [*hooks.observers, summary, *([tracker] if tracker else [])], hooks.stop)
    if ending.outcome != "interrupted":
        end_journal(run.journal, Ended(ending.outcome, ending.reason, ending.weights_sha256, "", models))
    CallbackRunner(run, hooks.callbacks).report_end(ending, summary)
    return report_outcome(run, ending, summary, tracker)


def _open_pool(run: OpenRun, hooks: RunHooks, executor: DirectExecutor, workers: ExitStack) -> Pool:
    """Start the run's workers, which `executor` uses too. They stop when the `workers` stack exits."""
    try:
        pool = workers.enter_context(closing(hooks.open_pool(run.started, run.spec, run.shared)))
    except NoPlace as error:
        if start_reporter.can_requeue and hooks.stop():  # the stop has ended the wait for resources
            raise StartAbandoned from error
        raise
    hooks.stop.notify(pool.interrupt)
    run.backup.notify(pool.interrupt)
    if isinstance(pool, RemotePool):
        folder = Storage(locate_part("values", run.spec.storage, run.files)).folder
        pool.exports = ExportStorage(run.values.persist, run.values.offer, folder)
        pool.recover = partial(recover_values, run, executor, "the aggregator")
        if (command := run.spec.command) is not None:
            ends_hung = command.hang_restarts > 0
            pool.hang_detector = HangDetector(run.files, command.silence_s, pool.alerts.append, ends_hung=ends_hung)
            launched_s = pool.clock.read()
            pool.command_params = {TRACKING: dict(make_tracking_variables(run.spec, run.files, hooks.stop))}
            pool.clock.set(launched_s)  # the wait for MLflow must not use up `times.patience_s`
        executor.pool = pool
        workers.callback(setattr, executor, "pool", None)
    return pool


def _check_device(run: OpenRun, core: Core, executor: DirectExecutor) -> str:
    """Return the device of a resumed run's workers, and warn if it has changed."""
    device = "cpu" if executor.pool is None else name_device(run.spec, "")
    if device != "cpu" and executor.pool is not None:
        device = (executor.pool.wait_for_worker(run.spec.times.patience_s) or {}).get(DEVICE, device)
    if run.spec.task:
        log_device_change(run, core, device)
    return device


def _drive_core(
    run: OpenRun,
    core: Core,
    pool: Pool,
    stop: Stop,
    watching: Sequence[Observer],
    callbacks: CallbackRunner,
    outcomes: OutcomeRecorder,
    executor: DirectExecutor,
    resumed_on: str,
    *,
    goes_back: bool,
) -> bool:
    """Drive the core. Return True if it finished, or False if it was stopped and snapshotted.

    `resumed_on` is the workers' device if the run is being resumed, and otherwise "". With `goes_back`, the core has
    the state of a snapshot, and not that of the journal's end.
    """
    follows_kill = bool(resumed_on) and _was_killed(run, core)
    if goes_back:  # the next snapshot must not replace a stored one
        core.state.batches_handled = run.journal.position
    now = format_now() if resumed_on else run.started.started_at
    outcomes.log.append(EngineStart(core.state.batches_handled, now, follows_kill))
    if resumed_on:
        sources = hash_sources(run.spec.task)
        record = Resumed(
            run.journal.fence, describe_this_machine(resumed_on, run.spec), now, get_code_version(), sources
        )
        run.journal.append(record)
        reconcile(core, pool)
    federate = run.spec.federate  # client state leaves memory with snapshots, whose cost then grows with the interval
    spills = federate and federate.keeps_client_values and federate.part <= RARELY_SAMPLED
    interval = SnapshotInterval(run.spec.times.snapshot_s or (SPILL_INTERVAL_S if spills else None))
    search = run.spec.search
    has_threads = search is not None and isinstance(pool, RemotePool)
    inbox = OrderInbox(run, core)
    with (
        inbox.watch(pool.interrupt),
        publish_trials(run.spec, outcomes.log, core.strategy) as publishers,
        attach_choice_threads(core.choices, pool.interrupt, is_enabled=has_threads) as threads,
        attach_advisor(run, core.strategy, pool, stop, is_resumed=bool(resumed_on)) as is_stopped_for_advisor,
        ThreadPoolExecutor(1, thread_name_prefix="snapshot") as writer,
        free_checkpoints(run, core) as sweepers,
    ):
        watching = [*publishers, *sweepers, inbox, *watching]

        def on_snapshot(now_s: float, duration_s: float) -> None:
            interval.restart(now_s, duration_s)
            if run.spec.keep_journal == "since_snapshot":
                run.journal.forget(run.snapshots.find_oldest_needed())
            run.backup.request()

        background = writer.submit if isinstance(pool, RemotePool) else run_now  # other pools' clocks are virtual
        engine = Engine(
            core, pool, run.journal, run.values, run.snapshots, interval.is_due, watching, on_snapshot, background
        )
        engine.outcomes, engine.name_weights = outcomes, partial(name_weights, run.spec, core)
        if search and search.advisor == "tune":  # its searcher can only be pickled while it is idle
            engine.snapshot_due = lambda batch: interval.is_due(batch) and not threads.postpones_snapshot()
        engine.take_orders = inbox.take
        engine.budget = run.values.budget
        engine.recover = partial(recover_values, run, executor, f"the files in {run.files.spilled}")
        engine.get_stop_request, callbacks.wake_engine = lambda: callbacks.stop_request, pool.interrupt
        if isinstance(pool, RemotePool):
            engine.drained = pool.drain_saved.set
            if start_reporter.can_requeue:
                engine.check_batch = partial(check_replacements, core, pool)

        def is_stopped() -> bool:
            run.backup.check()
            if stop() or is_stopped_for_advisor():
                return True
            return not core.strategy.can_stop and bool(callbacks.stop_request and core.state.stopped_by)

        if goes_back:  # a later resume starts here, and skips the records of the other code
            engine.snapshot()
        with freeze_gc():
            done = engine.run(is_stopped) or engine.finish_gracefully()
        if done and isinstance(pool, RemotePool):
            pool.gather(find_root_refs(core))
        engine.snapshot()
    return done


def _was_killed(run: OpenRun, core: Core) -> bool:
    """Return whether the previous engine ended with neither a snapshot of its last state nor an end record."""
    (last,) = run.journal.records(since=run.journal.position - 1)
    return not (isinstance(last, Ended) or (isinstance(last, Snapshot) and last.batches == core.state.batches_handled))


def _build_end_record(run: OpenRun, ending: RunEnd, core: Core, reason: str = "") -> Ended:
    models = hash_model_files(run.files) if ending.weights_sha256 else {}
    return Ended(ending.outcome, reason, ending.weights_sha256, core.state.decisions, models)


def _summarize_whole_run(run: OpenRun, ending: RunEnd) -> Summary:
    """Summarize the whole run from its outcomes, including the part that earlier engines ran."""
    follower = OutcomeFollower(run.recorded, Summary)
    follower.read_new_records()
    ending.missing += [("not counted", problem) for problem in follower.problems]
    return follower.observer


def _start_tracker(run: OpenRun, fork_server: ForkServer | None) -> Tracker | None:
    if not run.spec.tracking.enabled:
        return None
    destination = get_destination(run.spec, run.files, run.started)
    return Tracker.start(run.started, run.files.path, destination, fork_server)


class SnapshotInterval:
    """The time from the end of one snapshot to the start of the next, on the run clock.

    Args:
        interval_s: `times.snapshot_s`. If None, it is derived from the duration of the last snapshot.
    """

    def __init__(self, interval_s: float | None) -> None:
        self._interval_s = interval_s
        self._due_s = interval_s or MIN_INTERVAL_S

    def is_due(self, batch: EventBatch) -> bool:
        return batch.now_s >= self._due_s

    def restart(self, now_s: float, duration_s: float) -> None:
        """Schedule the next snapshot after one that ended at `now_s` and took `duration_s`."""
        interval_s = self._interval_s or max(MIN_INTERVAL_S, duration_s / MAX_TIME_FRACTION)
        self._due_s = now_s + interval_s
        if duration_s > SLOW_S:
            _log.info("snapshot_written", took_s=round(duration_s, 1), next_in_s=round(interval_s))


class WarningLog:
    """An observer that logs each new warning of the strategy once."""

    def __init__(self, verb: Verb, strategy: Strategy) -> None:
        self._verb, self._strategy = verb, strategy
        self._logged = set(verb.warnings(strategy))

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for warning in self._verb.warnings(self._strategy):
            if warning not in self._logged:
                self._logged.add(warning)
                emit_declared(warning)
