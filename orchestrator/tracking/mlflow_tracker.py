"""The engine's tracker, which selects the data to log and passes it to the writer process."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from threading import Lock

from msgspec import structs

from ripieno.cluster.forkserver import ForkServer, ForkServerUnavailable
from ripieno.cluster.runtime_environment import set_variables
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.engine.journal import record_serialization
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.storage.mlflow_uris import TRACKING_VARIABLE, choose_registry
from ripieno.orchestrator.engine.storage.run_lookup import format_sync_command
from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.engine.storage.user_logged_data import ARTIFACTS
from ripieno.orchestrator.runtime.result_files.final_results_payload import (
    ChildRun,
    ChildSource,
    FinalRecord,
    ModelFiles,
    save_final,
)
from ripieno.orchestrator.runtime.result_files.run_id_file import load_identity, load_recorded_s
from ripieno.orchestrator.tracking.metrics_from_events import Entry, EntrySampler, Point
from ripieno.orchestrator.tracking.mlflow_destination import EXPORT_CLUSTER_VARIABLE, Destination
from ripieno.orchestrator.tracking.mlflow_writer_connection import (
    LOG,
    Children,
    Entries,
    Goodbye,
    Hello,
    Message,
    ModelReady,
    Report,
    RunningChildren,
    SystemMetrics,
    WriterConnection,
)
from ripieno.orchestrator.tracking.name_sanitizing import SYSTEM
from ripieno.orchestrator.tracking.params_and_tags import get_start_ms, read_queue_tags, usage_tags
from ripieno.orchestrator.tracking.store_schemes import needs_plugin

MODEL_S = 10.0  # time allowed per model; 1 to 3 s on an idle machine
EXPORT_S = 300.0  # for writing, checking and uploading a large model; never spent on retries
UPLOAD_BYTES_PER_S = 1e6  # the slowest upload that is waited for
CHILD_S = 1.0  # time allowed per nested run of a trial; 0.03 s in a local database
INTERRUPTED_BACKLOG = 20  # nested runs that an interrupted run waits for; a resume sends the others
PROMPT_CHILDREN = 100  # the first nested runs are passed on at once, and later ones like entries
HAND_OVER_CHILDREN = 100  # per frame
HAND_OVER_S = 1.0
HAND_OVER_ENTRIES = 1000  # per frame, so that a frame fits the connection's buffer

_starting = Lock()  # a writer inherits this process's variables


@dataclass(frozen=True, slots=True)
class TrackingReport:
    """The result of logging a run.

    Attributes:
        mlflow_run_id: The MLflow run id, or None if MLflow never responded.
        complete: MLflow has everything that this tracker saw, including the model.
        message: A summary for the user. If data is missing, it gives the reason and the command that sends it.
        remark: A warning, such as why a model could not be exported, or "".
        registered: The model is in the registry. A model is registered only after it has been loaded and run.
        cause: What is missing and why, with the remark, or "".
        model_uri: The `models:/` URI of the registered model, or "".
        registry: The registry's URI without credentials, if it is not the tracking URI.
    """

    mlflow_run_id: str | None
    complete: bool
    message: str
    remark: str = ""
    registered: bool = False
    cause: str = ""
    model_uri: str = ""
    registry: str = ""


class Tracker:
    """An engine observer that logs to MLflow. `observe` never blocks and never raises.

    A writer process creates or continues the MLflow run, and retries until MLflow responds. Entries that the writer
    cannot accept in time are dropped; `sync_tracking` sends them later from the outcome log.

    Entries are buffered for up to a second, until a later event batch.

    Cost: 4 µs per result on a busy machine, including the hand-over.
    """

    def __init__(
        self,
        hello: Hello,
        run: str,
        patience_s: float,
        fork_server: ForkServer | None = None,
        cluster: str | None = None,
    ) -> None:
        self._hello, self._run, self._patience_s = hello, run, patience_s
        self._sampler = EntrySampler()
        self._entries: list[Entry] = []
        self._handed_over_s = time.monotonic()
        self._lost = 0  # dropped entries
        self._source: ChildSource | None = None
        self._unsent: list[int] = []  # of the source's children
        self._children = 0  # sent ones
        self._children_sent_s = 0.0
        self._running_sent_s = 0.0
        self._started: dict[str, ChildRun] = {}  # those that the writer takes for running
        self._error = ""
        self._sync_options = ""
        self._zero_ms = 0  # Unix time of the run's start
        self._sending = Lock()
        self._link: WriterConnection | None = None
        try:
            self._link = _start_writer(hello, fork_server, cluster)
        except (OSError, ForkServerUnavailable) as error:
            self._error = f"the process that logs to MLflow could not be started ({error})"
        self._offer(hello)

    @classmethod
    def start(
        cls, started: Started, folder: Path, destination: Destination, fork_server: ForkServer | None = None
    ) -> Tracker:
        """Start or continue logging a run. Returns within milliseconds, even if MLflow is down.

        `folder` is the run's existing folder. After a resume, pass all event batches since `load_recorded_s` to
        `observe` again; MLflow ignores duplicates.
        """
        hello = _make_hello(started, folder, destination, catching_up=False)
        tracker = cls(hello, started.run, 0.0, fork_server, destination.cluster)
        tracker._zero_ms = get_start_ms(started)
        return tracker

    @classmethod
    def catch_up(
        cls, started: Started, folder: Path, destination: Destination, patience_s: float, options: str = ""
    ) -> Tracker:
        """Create a tracker that is fed a whole run and sends everything that MLflow lacks.

        Each call of `observe` may wait up to `patience_s` for a busy writer. `options` are those of `track sync` that
        chose the destination, for the command that the report suggests.
        """
        hello = _make_hello(started, folder, destination, catching_up=True)
        tracker = cls(hello, started.run, patience_s, cluster=destination.cluster)
        tracker._sync_options = options
        return tracker

    @property
    def recorded_s(self) -> float:
        """The run time up to which MLflow is known to have the metrics."""
        return load_recorded_s(self._hello.folder, self._hello.uri)

    def note_missing(self, item: str) -> None:
        """Add an item that cannot be logged to the report."""
        self._error = item

    def follow(self, source: ChildSource | None) -> None:
        """Log the source's nested runs, starting with those that have ended."""
        self._source = source

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        """Record an event batch, and pass entries to the writer about once per second."""
        if self._source is not None:
            self._unsent.extend(self._source.list_ended(is_over=False))
            if self._children < PROMPT_CHILDREN or time.monotonic() - self._children_sent_s >= HAND_OVER_S:
                self._send_children(self._patience_s)
            if time.monotonic() - self._running_sent_s >= HAND_OVER_S:
                self._send_running(self._source)
        entry = self._sampler.sample_entry(batch, actions)
        if entry is not None:
            self._entries.append(entry)
        if self._entries and (
            len(self._entries) >= HAND_OVER_ENTRIES or time.monotonic() - self._handed_over_s >= HAND_OVER_S
        ):
            self._hand_over()

    def log_system_metrics(self, metrics: Mapping[str, float]) -> None:
        """Log metrics on MLflow's system page, where steps are seconds. Any thread may call this before `finish`."""
        now_ms = round(time.time() * 1000)
        step = (now_ms - self._zero_ms) // 1000
        self._offer(SystemMetrics([Point(SYSTEM + name, value, now_ms, step) for name, value in metrics.items()]))

    def send_model(self, model: ModelFiles) -> None:
        """Send the pending entries and the model, so that its slow export starts early."""
        self._hand_over()
        self._offer(ModelReady(model))

    def finish(self, final: FinalRecord, timeout_s: float) -> TrackingReport:
        """Save and send the final record, and end the writer process.

        Waits for MLflow for at most `timeout_s`, plus `MODEL_S` for each child's model, `EXPORT_S` for its own, and
        time for the uploads and the nested runs.
        """
        self._hand_over()
        self._send_children(timeout_s, is_over=final.outcome != "interrupted")
        if self._source is not None:
            self._send_running(self._source)
        ended_ms = final.ended_ms or round(time.time() * 1000)
        usage = usage_tags.get(self._run, {}).copy()
        final = structs.replace(final, tags={**final.tags, **read_queue_tags(), **usage}, ended_ms=ended_ms)
        self._keep(final)
        models = sum(child.model is not None for child in final.children)
        export_s = (EXPORT_S if final.model else 0.0) + _measure_uploads(self._hello.folder, final) / UPLOAD_BYTES_PER_S
        limit = self._choose_backlog_limit(final.outcome)
        export_s += CHILD_S * (min(self._children, limit or self._children) + len(self._started))
        answer = self._send_goodbye(Goodbye(final, timeout_s + MODEL_S * models, export_s, limit))
        missing = self._list_missing(answer)
        identity = load_identity(self._hello.folder, self._hello.uri)
        server = f"MLflow at {redact_credentials(self._hello.uri)}"
        if not missing:
            message = f"{server} has the complete record of run {self._run}, in experiment {self._hello.experiment!r}."
        else:
            command = format_sync_command(self._hello.folder.with_name(self._run)) + self._sync_options
            message = (
                f"{server} is missing data of run {self._run}: {'; '.join(missing)}. "
                f"Send the missing data with: {command}"
            )
        remark = answer.remark if isinstance(answer, Report) else ""
        model_uri = answer.model_uri if isinstance(answer, Report) else ""
        registry = "" if self._hello.registry == self._hello.uri else redact_credentials(self._hello.registry)
        cause = f"MLflow lacks {'; '.join(missing)}. {remark}".rstrip() if missing else remark
        message = f"{message} {remark}".rstrip()
        return TrackingReport(
            identity or None, not missing, message, remark, bool(model_uri), cause, model_uri, registry
        )

    def _send_children(self, wait_s: float, *, is_over: bool = False) -> None:
        """Pass on the nested runs that have ended. Those that the writer cannot take yet are offered again later."""
        if self._source is None:
            return
        self._unsent.extend(self._source.list_ended(is_over=is_over))
        while numbers := self._unsent[:HAND_OVER_CHILDREN]:
            self._children_sent_s = time.monotonic()
            children = [child for child in map(self._source.describe, numbers) if child]
            if not self._offer(Children(children), wait_s):
                return
            del self._unsent[:HAND_OVER_CHILDREN]
            self._children += len(children)
            for child in children:
                self._started.pop(child.key, None)

    def _send_running(self, source: ChildSource) -> None:
        """Pass on the running nested runs that are new to the writer, or have changed."""
        if running := source.describe_running():
            self._running_sent_s = time.monotonic()
        children = [child for child in running if self._started.get(child.key) != child]
        if children and self._offer(RunningChildren(children)):
            self._started.update((child.key, child) for child in children)

    def _choose_backlog_limit(self, outcome: str) -> int | None:
        if self._source is None or self._hello.catching_up:
            return None
        return INTERRUPTED_BACKLOG if outcome == "interrupted" else self._source.backlog_limit

    def _hand_over(self) -> None:
        if self._entries and not self._offer(Entries(self._entries, whole=not self._lost)):
            self._lost += len(self._entries)
        self._entries = []
        self._handed_over_s = time.monotonic()

    def _keep(self, final: FinalRecord) -> None:
        try:
            save_final(self._hello.folder, final)
        except Exception as error:  # a tracking failure must not fail the run
            self._error = f"the run's final results could not be saved for MLflow ({error!r})"

    def _offer(self, message: Message, wait_s: float = 0.0) -> bool:
        try:
            with self._sending:
                return self._link is not None and self._link.offer(message, wait_s or self._patience_s)
        except Exception as error:  # a tracking failure must not fail the run
            self._error = f"some metrics could not be sent ({error!r})"
            return False

    def _send_goodbye(self, goodbye: Goodbye) -> Message | None:
        try:
            return None if self._link is None else self._link.send_final(goodbye, goodbye.timeout_s + goodbye.export_s)
        except Exception as error:  # a tracking failure must not fail the run
            self._error = f"the run's final results could not be sent to MLflow ({error!r})"
            return None

    def _list_missing(self, answer: Message | None) -> list[str]:
        missing = [self._error] if self._error else []
        if self._lost:
            missing.append(f"{self._lost} metric entries dropped because MLflow logging could not keep up")
        if self._unsent:
            missing.append(f"{len(self._unsent):,} trials dropped because MLflow logging could not keep up")
        if isinstance(answer, Report):
            missing.extend(answer.missing)
        elif self._link is not None:
            missing.append(f"MLflow did not confirm the last upload in time (see {self._hello.folder / LOG})")
        return missing


def _start_writer(hello: Hello, fork_server: ForkServer | None, cluster: str | None) -> WriterConnection:
    variables = {EXPORT_CLUSTER_VARIABLE: cluster} if cluster else {}
    if needs_plugin(hello.uri):  # SageMaker's plug-in signs its requests for the process's URI
        variables[TRACKING_VARIABLE] = hello.uri
    with _starting, set_variables(variables):
        return WriterConnection(hello.folder / LOG, fork_server)


def _measure_uploads(folder: Path, final: FinalRecord) -> int:
    """Return the most bytes that remain to be uploaded. A model is uploaded in two formats."""
    models = [model.weights for model in (final.model, *(child.model for child in final.children)) if model]
    size_bytes = 0
    with suppress(OSError):
        for file in (*models, *models, *(folder / ARTIFACTS).rglob("*")):
            size_bytes += file.stat().st_size
    return size_bytes


def _make_hello(started: Started, folder: Path, destination: Destination, catching_up: bool) -> Hello:
    return Hello(
        record_serialization.encode(started),
        folder,
        destination.uri,
        destination.experiment,
        catching_up,
        destination.parent,
        choose_registry(destination.uri, destination.registry),
    )
