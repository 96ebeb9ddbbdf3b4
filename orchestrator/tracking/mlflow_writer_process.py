"""The process that logs a run to MLflow. It is started with `python -m`, with its socket as
stdin.

`WriterConnection` starts it, and it exits after the engine's Goodbye or death. Only this process imports MLflow, so a
slow import or an unresponsive server never delays the engine.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import os
import signal
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import islice
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from ripieno._shared.paused_gc import pause_gc
from ripieno._shared.run_logging.data_files import WatchedFiles, watch_files
from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.gpu_visibility import NO_GPUS
from ripieno.cluster.log_streaming import redact_own_output
from ripieno.orchestrator.engine.core.messages import MOVED_METRIC
from ripieno.orchestrator.engine.journal import record_serialization
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.storage.code_copies import CodeDamaged
from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.runtime.result_files.final_results_payload import FinalRecord, ModelFiles, ParentRun
from ripieno.orchestrator.runtime.result_files.run_id_file import (
    ParentMissing,
    load_identity,
    load_recorded_s,
    save_identity,
    save_registry,
)
from ripieno.orchestrator.tracking.access_problems import Problem, find_refusal, summarize_error
from ripieno.orchestrator.tracking.failure_tags import CAUSE, FAILURE_TAGS, make_failure_tags
from ripieno.orchestrator.tracking.lazy_mlflow_import import import_for_metrics, import_for_models
from ripieno.orchestrator.tracking.metrics_from_events import Point, make_points
from ripieno.orchestrator.tracking.mlflow_writer_connection import (
    LOG,
    CheckAccess,
    Children,
    Entries,
    Goodbye,
    Hello,
    Inbox,
    ModelReady,
    Report,
    RunningChildren,
    SystemMetrics,
    encode_frame,
)
from ripieno.orchestrator.tracking.name_sanitizing import SYSTEM, MetricNames, sanitize_name
from ripieno.orchestrator.tracking.nested_runs_lock import NestedRunsBusy
from ripieno.orchestrator.tracking.params_and_tags import get_section, get_start_ms, is_command, read_queue_tags
from ripieno.orchestrator.tracking.request_timeouts import (
    CATCHING_UP_TIMEOUT_S,
    SUBMITTED_TIMEOUT_S,
    adapt_timeout,
    raise_timeout,
)
from ripieno.orchestrator.tracking.trial_backlog import TrialBacklog


class RedactingFormatter(logging.Formatter):
    """A formatter that redacts credentials, also in tracebacks."""

    def format(self, record: logging.LogRecord) -> str:
        return redact_credentials(super().format(record))


def make_stderr_handler() -> logging.Handler:
    handler = logging.StreamHandler()
    handler.setFormatter(RedactingFormatter("%(asctime)s %(levelname)s %(name)s %(message)s"))
    return handler


if TYPE_CHECKING:
    from ripieno.orchestrator.tracking.mlflow_logged_model import Export
    from ripieno.orchestrator.tracking.mlflow_run import MlflowRun
    from ripieno.orchestrator.tracking.opentelemetry_trace import RunTrace
    from ripieno.orchestrator.tracking.user_log_upload import UserRecords

# Few retries inside MLflow's client; this module does the retrying.
ENVIRONMENT = {
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT": "true",
    "MLFLOW_HTTP_REQUEST_MAX_RETRIES": "1",
    "MLFLOW_HTTP_REQUEST_BACKOFF_FACTOR": "1",
    **NO_GPUS,  # the model is exported on the CPU
}
LONGEST_PAUSE_S = 30.0
REGISTRY_ATTEMPTS = 10  # of a registry other than the tracking server; about 5 s if it refuses connections
USER_RECORDS_S = 2.0  # maximum time spent on the task's records before logging the run's own metrics again
BACKLOG_S = 0.2  # likewise for the nested runs of trials
SYSTEM_METRICS_INTERVAL_S = 5.0  # interval of the system metrics
SUBMITTED_METRICS_INTERVAL_S = 30.0  # a controller's runs all describe one host to one server
IMPORT_DELAY_S = 10.0  # longest delay of the MLflow import, which would compete with worker startup for the CPU
SEARCH_IMPORT_DELAY_S = 3.0  # the workers of a search over a function start sooner
REFUSALS = ("INVALID_PARAMETER_VALUE", "RESOURCE_DOES_NOT_EXIST", "INVALID_STATE")
BATCH, SMALLEST_BATCH = 1000, 50  # metrics per request; reduced for a server that times out
ABANDONED = "abandoned"  # outcome of a run whose engine died; a resume continues it
ABANDONED_CAUSE = "the run's engine was killed or crashed before it recorded an outcome; resume the run"
COLLECTORS = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")

_T = TypeVar("_T")


class LoggingAbandoned(Exception):
    """The deadline has passed, or MLflow rejected the request permanently."""


class Writer:
    """Logs one run, retrying until the inbox's deadline."""

    def __init__(self, inbox: Inbox) -> None:
        self._inbox = inbox
        self._backlog: TrialBacklog  # set once the run is open
        self._backlog_limit: int | None = None
        self._batch = BATCH
        self._catching_up = False
        self._zero_ms = 0  # Unix time at which the run's clock was 0
        self._stored: dict[str, set[tuple[int, int]]] = {}
        self._latest: dict[str, Point] = {}
        self._last_error = ""  # the last error, which is logged once
        self._timed_out = False  # the deadline has passed
        self._remarks: list[str] = []
        self._exported: Export | None = None  # the result of an early model export
        self._missing: dict[str, list[str]] = {}  # missing items by reason
        self._spans: RunTrace | None = None
        self._outcome = ABANDONED
        self._has_spec = False
        self._task_files = WatchedFiles()  # read during exports, after which the task may have them cached
        self._uri = self._artifact_uri = self._registry = ""
        self._model_uri = ""  # set once the model is registered

    def record(self) -> Report | Problem:
        """Log all messages until the connection closes, and report what is missing."""
        subject = "the whole run"
        try:
            messages = self._inbox.take()
            hello = messages[0]
            if isinstance(hello, CheckAccess):
                return _check_access(hello) or Report([], "")
            assert isinstance(hello, Hello)
            self._uri = hello.uri
            self._registry = hello.registry or hello.uri
            started = record_serialization.decode(hello.started)
            assert isinstance(started, Started)
            self._catching_up, self._zero_ms = hello.catching_up, get_start_ms(started)
            if not self._catching_up:
                self._spans = self._start_trace(started, is_new=not load_identity(hello.folder, hello.uri))
                self._inbox.wait_for_more(_choose_import_delay_s(started))
            run = self._retry_with_backoff(lambda: _open(hello, started))
            subject = "the latest metrics and the outcome"
            if not self._catching_up:
                threading.Thread(target=_sample_system_metrics, args=(self._inbox, self._zero_ms), daemon=True).start()
            with contextlib.suppress(Exception):  # metrics must not wait for the artifact store; see `_conclude`
                self._artifact_uri = run.client.get_run(run.run_id).info.artifact_uri
                run.upload_spec(started)
                self._has_spec = True
                _upload_code(run, started, hello.folder)
            records = _open_user_records(run, hello, started)
            self._backlog = TrialBacklog(records, started.paths, self._zero_ms)
            goodbye = self._log_all(run, messages, hello, started.paths, records)
        except LoggingAbandoned as error:
            while self._inbox.take():
                pass  # drain the connection, so that the engine's buffer never fills
            return Report([f"{subject} ({error})"], "")
        final = (
            goodbye.final if goodbye else FinalRecord(ABANDONED, tags=make_failure_tags(hello.folder, ABANDONED_CAUSE))
        )
        self._outcome = final.outcome
        self._backlog_limit = goodbye.backlog_limit if goodbye else 0  # a resume sends them
        return self._conclude(run, started, hello.folder, final, records)

    def close(self) -> None:
        """Clean up and flush the trace. Called after the report, so that the engine waits for neither."""
        if self._exported is not None:
            self._exported.folder.cleanup()
        if self._spans is not None:
            self._spans.end(self._outcome, finished=self._outcome in ("done", "failed"))

    def _start_trace(self, started: Started, *, is_new: bool) -> RunTrace | None:
        if not any(map(os.environ.get, COLLECTORS)):
            return None
        try:
            from ripieno.orchestrator.tracking.opentelemetry_trace import RunTrace
        except ImportError as error:
            self._remarks.append(f"No trace was recorded ({error}); install ripieno[opentelemetry].")
            return None
        return RunTrace(started, is_new=is_new)

    def _conclude(
        self, run: MlflowRun, started: Started, folder: Path, final: FinalRecord, records: UserRecords
    ) -> Report:
        """Log the final record, most important items first. A rejected item does not block the others."""
        measured = {name: (self._zero_ms + round(now_s * 1000), step) for name, (now_s, step) in final.measured.items()}
        last = max(measured.values(), default=self._get_last_point(), key=lambda point: point[1])

        def to_points(metrics: Mapping[str, float]) -> list[Point]:
            names = [name for name in metrics if sanitize_name(MOVED_METRIC + name) not in {*measured, *self._latest}]
            keys = MetricNames(names)
            return [Point(keys.assign(name), metrics[name], *measured.get(name, last)) for name in names]

        model_points = to_points(final.metrics)
        points = model_points + to_points(final.figures)
        self._try("the final metrics", lambda: run.log(points))
        self._try("the outcome", lambda: self._end(run, final))
        if artifacts := final.artifacts:
            self._try("the result files", lambda: run.upload(artifacts))
        self._try("the code", lambda: _upload_code(run, started, folder))  # the model takes over its tags
        register = None
        if model := final.model:
            logged = self._try("the model", lambda: self._log_model(run, model, started.paths, folder))
            if logged and final.registered:
                register = partial(self._register, run, final.registered, started.run, folder, model)
        if register is not None and self._registry == self._uri:
            self._try("the registry entry", register)
        if not self._has_spec:
            self._try("spec.json", lambda: run.upload_spec(started))
        if children := final.children:  # the best trials must not wait for the records of thousands of others
            with contextlib.suppress(Exception):  # tried again below
                _send_user_records(records, 5 * USER_RECORDS_S)
            self._try("the nested runs", lambda: self._backlog.send_ahead(children))
        self._try("what the task logged", lambda: _send_user_records(records, inf))
        if self._backlog:
            self._try("the trials", self._finish_backlog)
        if _has_live_trials(started):
            self._try("the unfinished trials", self._backlog.end_running)
        if final.params:  # those that the task has logged take precedence
            self._try("the learning rate", lambda: run.add_params(final.params))
        parents = [*final.parents, *(ParentRun(run.run_id, child.key) for child in final.children if child.model)]
        if parents:
            self._try("the parent models", lambda: _log_parents(run, parents))
        if final.splits or final.model:
            log = partial(self._log_datasets, run, started, folder, final, records, model_points)
            self._try("the datasets and the model's metrics", log)
        if register is not None and self._registry != self._uri:  # last, so that its outage delays nothing else
            self._try_separate_registry(register)
        missing = [f"{', '.join(items)} ({reason})" for reason, items in self._missing.items()]
        remark = " ".join(dict.fromkeys(self._remarks))
        is_unregistered = final.outcome == "done" and final.registered and final.model and not self._model_uri
        if is_unregistered and not self._timed_out:
            cause = f"the model is not registered as {final.registered}: {'; '.join(missing) or remark}"
            with contextlib.suppress(Exception):  # the report has the cause too
                run.set_tags({CAUSE: redact_credentials(cause)})
        return Report(missing, remark, self._model_uri)

    def _end(self, run: MlflowRun, final: FinalRecord) -> None:
        """End the run, and remove what it says about an earlier failure."""
        run.end(final.outcome, self._get_end_ms() or final.ended_ms, final.tags)
        if final.outcome != "interrupted" or not self._catching_up:  # an abandoned run has no final record
            run.delete_tags(name for name in FAILURE_TAGS if name not in final.tags)

    def _log_model(self, run: MlflowRun, files: ModelFiles, paths: Sequence[str], folder: Path) -> str:
        import_for_models()
        from ripieno.orchestrator.tracking.model_upload import log_model

        with watch_files(self._task_files):
            return log_model(run, files, paths, self._exported, folder)

    def _log_datasets(
        self,
        run: MlflowRun,
        started: Started,
        folder: Path,
        final: FinalRecord,
        records: UserRecords,
        points: Sequence[Point],
    ) -> str:
        """Log the datasets of the run and of its models. Return a warning about changed files, or ""."""
        import_for_models()
        from ripieno.orchestrator.tracking.dataset_description import describe_changes, describe_datasets
        from ripieno.orchestrator.tracking.lineage import log_datasets
        from ripieno.orchestrator.tracking.model_note import describe_final_model
        from ripieno.trainers.weights.model_description import read_description

        datasets = describe_datasets(started, folder, final, self._task_files) if final.splits else []
        log_datasets(run, datasets, points, final.divided)
        describe_final_model(run)
        has_folds = get_section(started.spec, "search").get("folds")  # trials then validate on training data
        of_trials = [dataset for dataset in datasets if not (has_folds and dataset.split == "validation")]
        for child in final.children:
            if child.model:  # the datasets are those of the final model's Task arguments
                is_same = (
                    len({repr(read_description(m.weights).task_args) for m in (child.model, final.model) if m}) < 2
                )
                records.trials.log_datasets(child, of_trials if is_same else [], self._zero_ms)
        return describe_changes(datasets)

    def _finish_backlog(self) -> str:
        self._backlog.discard_logged()
        if self._backlog_limit is None or len(self._backlog) <= self._backlog_limit:
            return self._backlog.send()
        self._backlog.send_begun()
        if self._backlog:
            self._missing["they ended faster than MLflow records them"] = [f"{len(self._backlog):,} trials"]
        return ""

    def _send_backlog(self) -> None:
        """Log running and ended trials until other messages have waited for `BACKLOG_S`, or the run has ended."""
        until_s = time.monotonic() + BACKLOG_S
        inbox = self._inbox

        def should_pause() -> bool:
            return inbox.ends_within(0.0) or (time.monotonic() >= until_s and inbox.wait_for_more(0.0))

        while not should_pause():
            has_sent_running = self._backlog.send_running()
            is_idle = not (self._backlog.send_ended() or has_sent_running)
            if is_idle and (not self._backlog.has_running or inbox.wait_for_more(BACKLOG_S)):
                return

    def _register(self, run: MlflowRun, name: str, run_name: str, folder: Path, model: ModelFiles) -> None:
        from ripieno.orchestrator.tracking.model_registration import register
        from ripieno.trainers.weights.model_description import read_description

        interface = read_description(model.weights).interface
        if interface.target_problem:  # the run had no dry run
            self._remarks.append(f"{interface.target_problem}.")
            return
        warning = interface.input_warning
        with (folder / LOG).open("ab") as lock:  # a second `track sync` would add a second version
            fcntl.flock(lock, fcntl.LOCK_EX)
            self._model_uri = register(run, self._registry, name, run_name, warning)
        if self._model_uri:
            save_registry(folder, self._uri, self._registry)
        self._remarks += [warning] if warning and self._model_uri else []

    def _try_separate_registry(self, attempt: Callable[[], None]) -> None:
        """Like `_try`, but with few attempts, and naming the registry as the cause of a failure."""
        try:
            self._retry_with_backoff(attempt, self._registry, REGISTRY_ATTEMPTS)
        except LoggingAbandoned as error:
            item = f"the entry in the model registry at {redact_credentials(self._registry)}"
            self._missing.setdefault(str(error), []).append(item)

    def _log_all(
        self, run: MlflowRun, messages: Sequence[object], hello: Hello, paths: Sequence[str], records: UserRecords
    ) -> Goodbye | None:
        """Log these and all following messages. Return the Goodbye, or None if the engine died without one."""
        pending: deque[Point] = deque()
        goodbye: Goodbye | None = None
        recorded_s = load_recorded_s(hello.folder, hello.uri)  # run time up to which metrics are logged
        while messages:
            before_s = recorded_s
            for message in messages:
                if isinstance(message, Entries):
                    pending.extend(point for entry in message.entries for point in make_points(entry, self._zero_ms))
                    if self._spans is not None:
                        self._spans.add([closed for entry in message.entries for closed in entry.closed])
                    recorded_s = max(recorded_s, message.entries[-1].now_s) if message.whole else recorded_s
                elif isinstance(message, SystemMetrics):
                    pending.extend(message.points)
                elif isinstance(message, Children):
                    self._backlog.add(message.children)
                elif isinstance(message, RunningChildren):
                    self._backlog.add_running(message.children)
                elif isinstance(message, ModelReady):
                    with contextlib.suppress(Exception):  # tried again after the run has been ended
                        self._exported = _export_model(run, message.model, paths, self._task_files)
                elif isinstance(message, Goodbye):
                    goodbye = message
            while pending:
                for point in self._retry_with_backoff(lambda: self._log_some(run, pending)):
                    if not point.key.startswith(SYSTEM):
                        self._latest[point.key] = point
                    pending.popleft()
            if recorded_s > before_s:
                save_identity(hello.folder, hello.uri, run.run_id, recorded_s)
            if goodbye is None:
                with contextlib.suppress(Exception):  # tried again with the next messages, and reported at the end
                    _send_user_records(records, USER_RECORDS_S)
                    self._send_backlog()
            messages = self._inbox.take()
        return goodbye

    def _log_some(self, run: MlflowRun, pending: deque[Point]) -> list[Point]:
        """Log a batch of the first pending points and return it. The batch size halves after a failure."""
        batch = list(islice(pending, self._batch))
        try:
            if new := [point for point in batch if not self._is_logged(run, point)]:
                run.log(new)
        except Exception:
            self._batch = max(SMALLEST_BATCH, self._batch // 2)
            raise
        self._batch = min(BATCH, 2 * self._batch)
        return batch

    def _is_logged(self, run: MlflowRun, point: Point) -> bool:
        """Return whether MLflow already has this point. Queried only when catching up."""
        if not self._catching_up:
            return False
        if point.key not in self._stored:
            self._stored[point.key] = run.read_logged(point.key)
        return (point.timestamp_ms, point.step) in self._stored[point.key]

    def _get_last_point(self) -> tuple[int, int]:
        """Return the timestamp and step of the last logged point."""
        return self._get_end_ms() or self._zero_ms, max((point.step for point in self._latest.values()), default=0)

    def _get_end_ms(self) -> int | None:
        return max((point.timestamp_ms for point in self._latest.values()), default=None)

    def _try(self, description: str, attempt: Callable[[], str | None]) -> bool:
        """Retry an upload and return whether it succeeded. On failure or after the deadline, record it as missing."""
        try:
            if self._timed_out:
                raise LoggingAbandoned(self._last_error)
            remark = self._retry_with_backoff(attempt)
        except LoggingAbandoned as error:
            self._missing.setdefault(str(error), []).append(description)
            return False
        self._remarks += [remark] if remark else []
        return True

    def _retry_with_backoff(self, attempt: Callable[[], _T], uri: str = "", attempts: float = inf) -> _T:
        """Retry with exponential backoff until the attempt succeeds. Raises LoggingAbandoned.

        `uri` is the server that is asked, if it is not the tracking server.
        """
        pause_s = 1.0
        while True:
            attempts -= 1
            try:
                return attempt()
            except Exception as error:
                adapt_timeout(error)
                refusal = find_refusal(error, uri or self._uri, artifacts=self._artifact_uri)
                reason = refusal.message if refusal else summarize_error(error)
                if reason != self._last_error:
                    Warn.DELAYED.log("attempt_failed", exc_info=True, logger="ripieno.tracking")
                self._last_error = reason
                if not attempts or self._is_permanent_error(error, refusal):
                    raise LoggingAbandoned(reason) from error
                if not self._inbox.pause(pause_s):
                    self._timed_out = True
                    raise LoggingAbandoned(reason) from error
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    def _is_permanent_error(self, error: Exception, refusal: Problem | None) -> bool:
        """Return whether retrying cannot help. While catching up, no other process will create a parent run."""
        if refusal is not None:  # it may be fixed while the run is in progress
            return self._catching_up or self._inbox.ends_within(0.0)
        refused = getattr(error, "error_code", "") in REFUSALS or "IntegrityError" in str(error)
        waits_for_other = isinstance(error, ParentMissing | NestedRunsBusy)
        return refused or isinstance(error, FileNotFoundError | CodeDamaged) or (self._catching_up and waits_for_other)


def serve(_: str = "") -> None:
    """Run the writer process."""
    redact_own_output()  # the task runs here too, and may print a secret
    logging.basicConfig(handlers=[make_stderr_handler()], force=True)
    os.nice(5)  # the engine has priority
    # `ray job stop` signals all processes; this one exits when its socket closes
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.environ.update(ENVIRONMENT)
    with socket.socket(fileno=os.dup(0)) as connection:
        inbox = Inbox(connection.makefile("rb"))
        threading.Thread(target=_end_when_overdue, args=(inbox,), daemon=True).start()
        writer = Writer(inbox)
        report = writer.record()
        with contextlib.suppress(OSError):  # the engine has gone
            connection.sendall(encode_frame(report))
        writer.close()


def _has_live_trials(started: Started) -> bool:
    search = get_section(started.spec, "search")
    logs_all = get_section(started.spec, "tracking").get("trial_runs") == "all"
    return bool(search.get("objective") or search.get("command") or (search and logs_all))


def _choose_import_delay_s(started: Started) -> float:
    """Return 0 if the user's code waits for the MLflow run's ID: a command, or a callback that logs the trials."""
    search = get_section(started.spec, "search")
    has_own_runs = get_section(started.spec, "tracking").get("trial_runs") == "none"
    if is_command(started.spec) or is_command(search) or has_own_runs:
        return 0.0
    return SEARCH_IMPORT_DELAY_S if search.get("objective") else IMPORT_DELAY_S


def _end_when_overdue(inbox: Inbox) -> None:
    """Exit the process once it is overdue, so that a hung writer does not outlive its engine."""
    inbox.wait_until_overdue()
    os._exit(1)


def _sample_system_metrics(inbox: Inbox, zero_ms: int) -> None:
    """Sample system metrics until the connection closes. Errors are only logged."""
    try:
        from ripieno.orchestrator.tracking.system_metrics import SystemMonitor

        system = SystemMonitor(zero_ms)
        interval_s = SYSTEM_METRICS_INTERVAL_S
        while not inbox.ends_within(interval_s):
            inbox.put(SystemMetrics(list(system.points())))
            interval_s = SUBMITTED_METRICS_INTERVAL_S if read_queue_tags() else interval_s
    except Exception:
        Warn.DELAYED.log("machine_not_watched", exc_info=True, logger="ripieno.tracking")


def _check_access(request: CheckAccess) -> Problem | None:
    try:
        with pause_gc():
            import_for_metrics()
            from ripieno.orchestrator.tracking.access_check import find_problem
    except ImportError as error:
        return find_refusal(error, request.uri)
    return find_problem(request)


def _open(hello: Hello, started: Started) -> MlflowRun:
    # catching up reads long metric histories, and no training is waiting
    raise_timeout(CATCHING_UP_TIMEOUT_S if hello.catching_up else SUBMITTED_TIMEOUT_S if read_queue_tags() else 0)
    with pause_gc():
        import_for_metrics()  # only now, so that a missing MLflow is an ordinary tracking failure
        from ripieno.orchestrator.tracking.mlflow_run import open_run

        return open_run(hello, started)  # imports the client's store


def _open_user_records(run: MlflowRun, hello: Hello, started: Started) -> UserRecords:
    from ripieno.orchestrator.tracking.user_log_upload import UserRecords

    has_task = isinstance(started.spec, Mapping) and bool(started.spec.get("task"))
    return UserRecords(run, hello.folder, has_final_model=has_task)


def _send_user_records(records: UserRecords, budget_s: float) -> str:
    """Send batches until none is left or the time is spent. Return a warning about rejected items, or ""."""
    deadline_s = time.monotonic() + budget_s
    while records.send_batch() and time.monotonic() < deadline_s:
        pass
    return records.describe_rejected()


def _export_model(run: MlflowRun, files: ModelFiles, paths: Sequence[str], watched: WatchedFiles) -> Export:
    with pause_gc():
        import_for_models()
        from ripieno.orchestrator.tracking.mlflow_logged_model import export_model

    with watch_files(watched):
        return export_model(run, files, paths)


def _upload_code(run: MlflowRun, started: Started, folder: Path) -> None:
    from ripieno.orchestrator.tracking.code_upload import upload_code

    upload_code(run, started, folder)


def _log_parents(run: MlflowRun, parents: Sequence[ParentRun]) -> None:
    from ripieno.orchestrator.tracking.lineage import log_parents

    log_parents(run, parents)


if __name__ == "__main__":
    serve()
