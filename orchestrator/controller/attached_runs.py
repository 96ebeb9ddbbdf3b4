"""The life of an attached run in the queue. Its engine outlives its allocations, and is known only by heartbeats."""

from __future__ import annotations

from ripieno.cluster.launchers.node_grant import Grant
from ripieno.orchestrator.controller.engine_processes import EngineExit, Process
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.run_queue import Entry, Queue
from ripieno.orchestrator.runs.client.run_status import DesiredState, Status

SILENCE_S = 60.0
SILENT = f"the script that executes the run has not responded for {SILENCE_S:g} s"
"""The reason of a failed run that is queued again if its script responds after all."""


NO_PID = -1


class AttachedEngines:
    """`Engines` for attached runs. One counts as alive while it holds slots, and follows its entry's status itself."""

    def __init__(self, heartbeats: Heartbeats) -> None:
        self._heartbeats = heartbeats

    def explain_unavailable(self) -> str:
        return ""

    def start(self, entry: Entry, grant: Grant | None = None) -> Process:
        return Process(NO_PID, entry.since_s)

    def alive(self, entry: Entry) -> bool:
        is_working = entry.status is Status.RUNNING and not entry.placement.is_released
        return is_working or not self._heartbeats.has_released(entry.run)

    def stop(self, entry: Entry) -> None:
        """Do nothing, because each reply to a heartbeat has the status."""

    def kill(self, entry: Entry) -> None:
        """Take the slots back. The process is its user's."""
        self._heartbeats.note_script(entry.run, has_released=True)

    def end(self, entry: Entry) -> EngineExit:
        return EngineExit("interrupted", "")


def find_end(entry: Entry, queue: Queue, heartbeats: Heartbeats) -> tuple[Status, str] | None:
    """Return the final status and its reason, if the run is attached and its engine is gone."""
    if (attachment := entry.attachment) is None:
        return None
    script = queue.find(entry.parent) if entry.parent else None
    if attachment.has_ended:
        why = attachment.failure
    elif entry.parent and (script is None or script.status not in (Status.RUNNING, Status.STOPPING)):
        why = f"its script {entry.parent} has stopped; the run continues if that script starts again"
    elif heartbeats.measure_silence_s(entry.run) > SILENCE_S:
        why = SILENT
    else:
        return None
    if not why:
        return Status.DONE, ""
    return (Status.CANCELLED, "") if entry.wish is DesiredState.CANCEL else (Status.FAILED, why)


def is_self_sufficient(entry: Entry) -> bool:
    """Return whether a run makes progress in its script's allocation, even without slots of its own."""
    return entry.attachment is not None and entry.attachment.is_self_sufficient


def needs_slots(entry: Entry, heartbeats: Heartbeats) -> bool:
    """Return False if the script's allocation holds all the workers that a run can use."""
    return not is_self_sufficient(entry) or (entry.most > 0 and heartbeats.get_state(entry.run).wanted_workers != 0)
