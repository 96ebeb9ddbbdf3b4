"""The descriptions of queued runs that clients receive."""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.controller.attached_runs import is_self_sufficient
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.node_pools import get_resource_kind
from ripieno.orchestrator.controller.rpc_authorization import MAX_SHOWN_CHARS
from ripieno.orchestrator.controller.run_accounting import count_unsaved, count_used
from ripieno.orchestrator.controller.run_queue import Entry, has_allocation
from ripieno.orchestrator.engine.storage.uris import redact_spec
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.runs.client.run_status import FINISHED_STATUSES, Status
from ripieno.orchestrator.text_formatting import format_task
from ripieno.protos import controller_pb2 as pb

MAX_CACHED = 2000


class RunDescriber:
    """Builds `RunInfo` messages. Thread-safe."""

    def __init__(self, state: Path, heartbeats: Heartbeats) -> None:
        self._state, self._heartbeats = state, heartbeats
        self._listed: dict[str, tuple[Entry, pb.RunInfo]] = {}

    def describe(self, entry: Entry, *, full: bool = False) -> pb.RunInfo:
        """Describe a run. `full` adds the spec, the live view's data and the outcome."""
        now_s = time.time()
        info = pb.RunInfo(
            run=entry.run,
            status=entry.status,
            why=sanitize_text(entry.why),
            user=sanitize_text(entry.user),
            priority=entry.priority,
            submitted_s=entry.submitted_s,
            since_s=entry.since_s,
            progress=self._heartbeats.latest(entry.run),
            task=_describe_task(entry),
            waited_s=entry.waited_s,
            evictions=entry.evictions,
            deaths=entry.deaths,
            parent=entry.parent,
            after=entry.after,
            is_blocked=entry.is_blocked,
            resource=get_resource_kind(entry.kind),
            used_hours=count_used(entry, now_s) / 3600,
            lost_hours=entry.ledger.lost / 3600,
            preemption=sanitize_text(entry.ledger.cause),
            submission_id=sanitize_text(entry.submission_id),
            adds_nodes=bool(entry.joins),
            is_attached=entry.attachment is not None,
        )
        if entry.status is Status.RUNNING:
            info.unsaved_hours = count_unsaved(entry, self._heartbeats.get_state(entry.run), now_s) / 3600
        if entry.status is Status.WAITING and is_self_sufficient(entry):  # it waits only for further workers
            info.status = Status.RUNNING
            info.why = ""
        if not full:
            info.progress.ClearField("frame")
            return info
        with suppress(UnicodeError, OverflowError):  # stored by an earlier release
            info.spec = msgspec.msgpack.encode(redact_spec(entry.spec))
        if entry.status in FINISHED_STATUSES:
            with suppress(Exception):  # one run's damaged files must not hide the other runs
                outcome = load_outcome(self._state / entry.run)
                info.outcome = b"" if outcome is None else msgspec.msgpack.encode(outcome, enc_hook=str)
        return info

    def list_runs(self, entries: Iterable[Entry]) -> pb.ListRunsResponse:
        """Describe runs, the finished ones in full. The message of a run without heartbeats lasts until it changes."""
        infos, live = [], self._heartbeats.get_latest()
        for entry in entries:
            cached, info = self._listed.get(entry.run, (None, None))
            if info is None or cached != entry or entry.run in live:
                info = self.describe(entry, full=entry.status in FINISHED_STATUSES)
                if len(self._listed) >= MAX_CACHED:
                    self._listed.clear()
                if not (info.progress.run or has_allocation(entry)):
                    self._listed[entry.run] = entry, info
            infos.append(info)
        return pb.ListRunsResponse(runs=infos)


def _describe_task(entry: Entry) -> str:
    try:
        return sanitize_text(format_task({"task": "", **entry.spec})[:MAX_SHOWN_CHARS])
    except AttributeError, KeyError, TypeError, ValueError:  # a damaged spec must not hide the other runs
        return "?"
