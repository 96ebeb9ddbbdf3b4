"""The pool of real worker processes. Each connects to the engine and exchanges work and results over one stream."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping, Sequence, Set
from contextlib import suppress
from itertools import count
from pathlib import Path
from socket import gethostname
from threading import Condition, Lock, Thread
from threading import Event as ThreadEvent

import structlog

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.launchers import NODE_ANSWER_S, Launcher, Member, is_self_inflicted
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.text_sanitizing import MAX_MESSAGE_CHARS, MAX_REASON_CHARS, redact, sanitize_text
from ripieno.cluster.worker_connections import Peer
from ripieno.cluster.worker_connections.chunked_tensor_transfer import SMALL_BYTES
from ripieno.cluster.worker_connections.federated_site_authentication import Sites
from ripieno.cluster.worker_connections.grpc_server import SessionServer
from ripieno.orchestrator.engine.core.messages import (
    AGGREGATOR,
    COMMAND,
    CONTROL,
    EXPORT,
    FASTEST,
    FIND_PORT,
    GRADIENTS_DONE,
    HOST,
    JOIN,
    LEASE,
    NODE,
    RANK,
    REMOTE,
    RESIDENT,
    WORKER,
    Assignment,
    Cause,
    Counts,
    Event,
    EventBatch,
    Failure,
    Joined,
    Json,
    Late,
    Left,
    Ref,
    Result,
    Work,
)
from ripieno.orchestrator.engine.core.objective_function_trial_requests import RUN_TRIAL, split_logged
from ripieno.orchestrator.engine.worker_pools.command_hang_detection import HangDetector
from ripieno.orchestrator.engine.worker_pools.command_relocation import CommandRelocation
from ripieno.orchestrator.engine.worker_pools.connection_event_queue import (
    PeerJoined,
    PeerLeft,
    PeerNotifications,
    PeerResult,
    ProbeEnded,
)
from ripieno.orchestrator.engine.worker_pools.device_error_attribution import DeviceErrorAttribution
from ripieno.orchestrator.engine.worker_pools.export_storage import ExportStorage
from ripieno.orchestrator.engine.worker_pools.federated_result_checks import Inspect, check_site_result
from ripieno.orchestrator.engine.worker_pools.gpu_probing import CAUGHT, GpuProbing, Released
from ripieno.orchestrator.engine.worker_pools.gpu_retirement import Finding, GpuRetirement
from ripieno.orchestrator.engine.worker_pools.gradient_corruption_detection import GradientAuditor, Verdict
from ripieno.orchestrator.engine.worker_pools.memory_failures import MemoryFailures, explain_loss
from ripieno.orchestrator.engine.worker_pools.pending_request_timeouts import OutstandingAssignments
from ripieno.orchestrator.engine.worker_pools.protobuf_conversion import assignment_to_proto
from ripieno.orchestrator.engine.worker_pools.run_clock import RunClock
from ripieno.orchestrator.engine.worker_pools.worker_demand import WorkerDemand
from ripieno.orchestrator.engine.worker_pools.worker_health_checks import (
    SilenceDetector,
    StragglerDetector,
    get_silence_limit_s,
)
from ripieno.orchestrator.engine.worker_pools.worker_starts import WorkerStarts
from ripieno.orchestrator.engine.worker_pools.worker_usage import WorkerUsage
from ripieno.orchestrator.errors import ValueStoreFull
from ripieno.protos import ripieno_pb2 as pb

LAUNCH_S = 5.0
"""The most that launching the first workers adds to the run clock."""

log = structlog.get_logger(__name__)

SCALED_DOWN = "the run was scaled down"
FINISHED = "the worker disconnected: done"

FIRST_DIRECT_ATTEMPT = 1 << 20
"""Attempts from this number on belong to `RemotePool.execute`, and the core never sees their results."""

MAX_ALERTS = 100
DIRECT_TRIES = 4
TRANSIENT = (Cause.LOST_WORKER, Cause.LOST_NODE, Cause.PREEMPTED, Cause.TIMEOUT, Cause.BAD_REPLY)


class RemotePool:
    """Workers in separate processes, on this host and, if `host` is set, on others.

    A worker is present from its hello until its stream breaks permanently or its launcher reports its death. Its
    assignments then fail with LOST_WORKER or LOST_NODE, and a Left event follows. A broken TCP stream may reconnect
    within the server's `GRACE_S` without any loss or event; after that, or as a new process, the worker joins again.
    Only the latest process of a name counts. A launched worker that exceeds a timeout is killed and leaves with
    TIMEOUT. A persistent straggler is restarted on another node. A worker is also restarted after a device error, and
    moved off a GPU that is suspected or fails an audit; see `GpuProbing`, `DeviceErrorAttribution` and
    `CommandRelocation`.

    Control work bypasses a worker's queue. A member of a collective exchange that misses heartbeats stays present, but
    its part of the exchange fails with SILENT so that the others can continue.

    Values travel through the shared folder, or through the streams of workers that cannot access it. Threading rules
    are those of `Pool`; `died` may be called from any thread.

    Args:
        folder: Path of the run's `SharedFolder`, which must hold all work inputs and outlive the pool.
        heartbeat_s: Heartbeat interval, > 0. A frozen or disconnected worker is detected after 1 to 1.5 intervals.
        hard_deadline_s: See `OutstandingAssignments`.
        host: The address at which other hosts reach this one. If "", only local workers can connect.
        sites: The sites that may connect, if any.
        inspect: Validates sites' results, on the engine thread.
        launcher: Starts the workers and is closed with the pool. If None, no workers are started.
        audit_every: See `GradientAuditor`.

    Attributes:
        attempts: See `GpuRetirement`.
        alerts: Notices of a hung command, and "" when it is no longer silent. Another thread may take them.
        demand: The engine sets it in an elastic search.
        fixed_workers: Those that stay even if they have no work.
        hang_detector: Watches the run's command, if it is set.
        command_params: Sent with each start of the command, but not journaled.
        usage: The use of the workers' hosts and GPUs, which the launcher passes to `record_usage`.
        add_record: Stores the reports that a trial's result carries; see `OutputReceiver`.
        exports: Stores the outputs of exports, on a background thread.
        recover: Recomputes optimizer state that was lost with the aggregator. One on another host uploads that state
            only for a snapshot.

    Raises:
        OSError: The server cannot listen.
    """

    def __init__(
        self,
        run: str,
        folder: Path,
        *,
        heartbeat_s: float = 2.0,
        hard_deadline_s: float | None = None,
        host: str = "",
        sites: Sites | None = None,
        inspect: Inspect = lambda work, result: "",
        launcher: Launcher | None = None,
        audit_every: int | None = None,
    ) -> None:
        self.host, self._inspect = host, inspect
        self.clock = RunClock()
        self.demand = WorkerDemand()
        self.fixed_workers: Set[str] = frozenset()
        self._notifications = PeerNotifications(self._now_s)
        self._held: list[Event] = []  # held for the next `wait`
        self._direct_attempts = count(FIRST_DIRECT_ATTEMPT)
        self._deferred: dict[Ref, Peer] = {}  # optimizer state that only this aggregator has
        self.recover: Callable[[Collection[Ref]], None] = lambda refs: None
        self._peers: dict[str, Peer] = {}
        self._exits_changed = Condition()  # guards _exits, which launcher threads write
        self._drain_noticed, self.drain_saved = False, ThreadEvent()
        self._exits: dict[str, str] = {}  # exit reason of each worker's latest process
        self._outstanding = OutstandingAssignments(self._now_s, hard_deadline_s)
        self._stragglers = StragglerDetector(lambda worker: launcher.get_node_id(worker) if launcher else "")
        self._auditor = GradientAuditor(audit_every)
        self._gpus = GpuRetirement(launcher, self._peers)
        self._device_errors = DeviceErrorAttribution(self._gpus)
        self._command = CommandRelocation(launcher, self._gpus)
        self.attempts = self._gpus.attempts
        self.starts = WorkerStarts(launcher, self._gpus)
        self.record_start_timeout = self.starts.note_timeout
        self._is_interrupted = False  # since the last `wait`; a drain only wakes the engine
        self.alerts = deque[str](maxlen=MAX_ALERTS)
        self.hang_detector: HangDetector | None = None
        self.command_params: Mapping[str, Json] = {}
        self._silence = SilenceDetector(get_silence_limit_s(heartbeat_s), 5 * heartbeat_s)
        self._members: set[str] = set()  # members of a collective exchange, which send heartbeats more often
        self._next_check_s = 0.0
        self.memory = MemoryFailures()
        self._borrowed_gpu_fault = ""
        self.usage = WorkerUsage()
        self.record_usage = self.usage.record
        self.exports = ExportStorage()
        self.add_record: Callable[[str, bytes, None], None] = lambda source, record, file: None
        self._values = SharedFolder(folder, create=False)
        self._launcher = launcher
        self._launching = Lock()  # set_members() may race with close()
        self._has_launched = False
        self.closed = ThreadEvent()
        self._probing = GpuProbing(launcher, self._gpus, lambda: self._notifications.put(ProbeEnded()), self.closed)
        self._server = SessionServer(run, folder, self._notifications, heartbeat_s=heartbeat_s, host=host, sites=sites)
        self.endpoint, self.sites_at = self._server.endpoint, self._server.sites_at

    @property
    def node_speeds(self) -> dict[str, float]:
        """See `StragglerDetector`. Any thread may read it."""
        return self._stragglers.node_speeds

    def count_wanted_workers(self) -> int | None:
        """Return how many workers the run has use for, or None for any number. Any thread may call it."""
        return self.demand.count_wanted(self.fixed_workers)

    def list_busy_nodes(self) -> list[str]:
        """Return the node ID of each busy worker that is not fixed; see `Launcher.get_node_id`."""
        busy = self.demand.busy - self.fixed_workers
        return [*map(self._launcher.get_node_id, busy)] if self._launcher else []

    def set_members(self, members: Sequence[Member]) -> None:
        """Have the launcher run exactly these workers. Call it from one thread, which need not be the engine's.

        A removed worker leaves as PREEMPTED, and its work is reassigned.
        """
        assert self._launcher is not None, "this pool has no launcher"
        with self._launching:
            if self.closed.is_set():
                return
            before = self._gpus.members
            self._gpus.members = {member.name: member for member in members}
            removed = before.keys() - self._gpus.members.keys()
            ranks = [name for name, peer in self._peers.copy().items() if peer.labels.get(NODE) in removed]
            for worker in (*ranks, *removed):
                self._server.dismiss(worker, SCALED_DOWN)
            self._launcher.set_members(members, self)
            if not self._has_launched:  # a wait for nodes must not use up `times.patience_s`
                self._has_launched = True
                if self._now_s() > LAUNCH_S:
                    self.clock.set(LAUNCH_S)

    def submit(self, assignments: Sequence[Assignment]) -> None:
        if assignments:
            self.starts.note_work()
        if self._deferred:
            inputs = ((ref, self._peers.get(item.worker)) for item in assignments for ref in item.work.inputs.values())
            self.gather({ref for ref, peer in inputs if self._deferred.get(ref, peer) is not peer})
        for item in assignments:
            if item.work.kind == FIND_PORT and (moved := self._command.move_culprit(item.work)) in self._peers:
                events = self._remove_peer(moved, Cause.PREEMPTED, "it moves before the command starts again")
                self._held += self._watch_command(events)
        if left := {event.worker for event in self._held if isinstance(event, Left)}:  # the core does not know yet
            failure = Failure(Cause.PREEMPTED, "the worker disconnected before it received the work assigned to it")
            self._held[:0] = [self._make_failure(item, failure) for item in assignments if item.worker in left]
            assignments = [item for item in assignments if item.worker not in left]
        audits = (self._auditor.make_audit(item, self._direct_attempts) for item in assignments)
        self._assign([*filter(None, audits), *assignments])

    def execute(self, items: Sequence[Work], patience_s: float) -> dict[int, Result]:
        """Run work items for the engine itself on launched workers of their roles. Call it on the engine's thread.

        Work that is lost with its worker is retried. All other events are held for the next `wait`.

        Returns:
            The results by work ID. A work item is missing if no worker of its role connected within `patience_s`, or
            before an interrupt.
        """
        queued, results, tries = list(items), dict[int, Result](), Counter[int]()
        running: dict[int, Assignment] = {}  # by attempt
        deadline_s, interrupted = self._now_s() + patience_s, False
        while True:
            for work in list(queued):
                if worker := self._find_worker(work.place.role, {item.worker for item in running.values()}):
                    queued.remove(work)
                    attempt = next(self._direct_attempts)
                    running[attempt] = Assignment(work, worker, attempt)
                    self._assign([running[attempt]])
            is_abandoned = interrupted and self._is_interrupted
            if not running and (not queued or is_abandoned or self._now_s() >= deadline_s):
                break
            events, now_interrupted = self._poll(None if running else deadline_s)
            interrupted |= now_interrupted
            for event in events:
                if not isinstance(event, Result) or event.attempt not in running:
                    self._held.append(event)
                    continue
                work, deadline_s = running.pop(event.attempt).work, self._now_s() + patience_s
                tries[work.id] += 1
                if event.failure is not None and event.failure.cause in TRANSIENT and tries[work.id] < DIRECT_TRIES:
                    queued.append(work)
                else:
                    results[work.id] = event
        if interrupted:
            self._wake()
        return results

    def wait_for_worker(self, patience_s: float) -> Mapping[str, str] | None:
        """Return the labels of a launched worker, or None after a timeout or interrupt. Events are held for `wait`."""
        self._hold_events_until(lambda: self._is_interrupted or bool(self._find_worker(WORKER, ())), patience_s)
        worker = self._find_worker(WORKER, ())
        return self._peers[worker].labels if worker else None

    def wait_for_members(self, workers: int, patience_s: float, stopped: Callable[[], bool]) -> bool:
        """Return whether any aggregator, and this many or all launched workers, connect before a timeout or a stop.

        Events are held for `wait`.
        """

        def are_connected() -> bool:
            members = self._gpus.members
            aggregators = {name for name, member in members.items() if member.is_aggregator}
            others = members.keys() - aggregators
            connected = self._peers.keys()
            return aggregators <= connected and len(others & connected) >= min(workers, len(others))

        self._hold_events_until(lambda: stopped() or are_connected(), patience_s)
        return are_connected()

    def _hold_events_until(self, is_over: Callable[[], bool], patience_s: float) -> None:
        """Wait before the first work. The workers have no state yet, so a drain needs no snapshot."""
        deadline_s = self._now_s() + patience_s
        was_woken = False
        while not is_over() and self._now_s() < deadline_s:
            events, is_woken = self._poll(deadline_s)
            self._held += events
            was_woken |= is_woken
            if self._drain_noticed:
                self.drain_saved.set()
        if was_woken:
            self._wake()

    def _find_worker(self, role: str, busy: Collection[str]) -> str:
        """Return the launched worker of this role with the shortest queue, skipping busy ones, or ""."""
        peers = (peer for peer in self._peers.values() if peer.role == role and not peer.site)
        names = [peer.worker for peer in peers if peer.worker not in busy]
        return min(names, key=lambda name: len(self._outstanding.list_queued(name)), default="")

    def _assign(self, assignments: Sequence[Assignment]) -> None:
        batches: dict[Peer, list[pb.Assignment]] = {}
        for assignment in assignments:
            self._outstanding.add(assignment)
            peer = self._peers[assignment.worker]
            sent = assignment if peer.shares else self.exports.add_folder(assignment)
            if assignment.work.kind == COMMAND:
                self._command.note_start(assignment.worker)
                sent = sent._replace(work=sent.work._replace(params={**sent.work.params, **self.command_params}))
            batches.setdefault(peer, []).append(assignment_to_proto(sent))
        Peer.assign_all(batches)

    def cancel(self, work_ids: Sequence[int]) -> None:
        wanted = set(work_ids)
        for key, assignment in self._outstanding.by_key.items() if wanted else ():
            if key[0] in wanted:
                self._outstanding.cancelled.add(key)
                self._peers[assignment.worker].cancel([key])

    def discard(self, work_ids: Sequence[int]) -> None:
        """Tell workers not to send the outputs of late work. The results themselves are still reported."""
        late = set(work_ids)
        for key, assignment in self._outstanding.by_key.items():
            if key[0] in late:
                self._peers[assignment.worker].discard([key])

    def collect(self, refs: Collection[Ref]) -> list[Ref]:
        """Fetch any of these values that are still only on workers. Blocks; may be called from any thread.

        Returns:
            The optimizer state among them that was lost with its aggregator.
        """
        self._server.collect(refs)
        lost = []
        for ref in [ref for ref in refs if ref in self._deferred]:
            with suppress(KeyError):
                if self._values.size_bytes(ref) > SMALL_BYTES:  # small values are never deferred
                    self._deferred.pop(ref, None)
                    continue
            lost.append(ref)
        return lost

    def gather(self, refs: Collection[Ref]) -> None:
        """Fetch these values, and recover the lost ones. Call it on the engine's thread."""
        if refs and (lost := self.collect(refs)):
            self.recover(lost)
            for ref in lost:
                self._deferred.pop(ref, None)

    def wait(self, deadline_s: float | None) -> EventBatch:
        events, self._held = self._held, []
        interrupted = False
        while not events and not interrupted:
            events, interrupted = self._poll(deadline_s)
            if deadline_s is not None and self._now_s() >= deadline_s:
                break
        if interrupted:
            self._is_interrupted = False
        if drain := self._drain_noticed:
            self._drain_noticed = False
        if failure := self.memory.run_failure or self._borrowed_gpu_fault:
            return EventBatch(self._now_s(), (), failure=failure)
        return EventBatch(self._now_s(), tuple(events), drain=drain)

    def _poll(self, deadline_s: float | None) -> tuple[list[Event], bool]:
        """Wait for a notification or a timeout. Return the resulting events, and whether an interrupt came."""
        ends_s = [deadline_s, self._outstanding.find_next_due_s(), self._next_check_s if self._members else None]
        if self.hang_detector is not None:
            ends_s.append(self.hang_detector.next_check_s)
        notifications = self._notifications.drain(min((end_s for end_s in ends_s if end_s is not None), default=None))
        events: list[Event] = []
        for item in notifications:
            if isinstance(item, PeerJoined | PeerLeft | PeerResult):
                events += self._convert_released(self._screen(item))
        events += self._convert_released(self._probing.release())
        events += [*self._fail_overdue(), *self._fail_silent()]
        events = self._watch_command(events)
        return [*map(_sanitize_event, self._take_audits(events))], None in notifications

    def _screen(self, notification: PeerJoined | PeerLeft | PeerResult) -> list[Released]:
        """Return the notifications that wait for no probe; see `GpuProbing`."""
        if not isinstance(notification, PeerResult):
            return self._probing.pass_on(notification)
        result = notification.result
        key = result.work_id, result.attempt
        if (item := self._outstanding.by_key.get(key)) is None:
            return []  # already timed out or failed
        share = self._device_errors.track_share(item.work) if self._gpus.has_gpus(item.worker) else ()
        released = self._probing.pass_on(notification, share)
        if not released:
            self._outstanding.cancel_timeout(key)
        return released

    def _convert_released(self, released: Sequence[Released]) -> list[Event]:
        events = []
        for notification, finding in released:
            if isinstance(notification, PeerResult):
                events += self._convert_result(notification, finding)
                continue
            events += self._convert_notification(notification)
            worker = notification.peer.worker
            if finding is not None and self._gpus.leave_occupied(worker, finding):
                events += self._remove_peer(worker, Cause.PREEMPTED, finding.message)
        return events

    def _watch_command(self, events: list[Event]) -> list[Event]:
        """Give the hang detector its results and send its work. Return the other events."""
        if (detector := self.hang_detector) is None:
            return events
        others = [event for event in events if not detector.take(event)]
        if self._now_s() >= detector.next_check_s:
            commands = [item for item in self._outstanding.by_key.values() if item.work.kind == COMMAND]
            self._assign(detector.check(self._now_s(), commands, self._direct_attempts))
        return others

    def reconcile(
        self, outstanding: Sequence[Assignment], present: Sequence[str], batches_handled: int, now_s: float
    ) -> None:
        """Fail all work and workers of the previous engine. Workers exit with their engine, so none survive."""
        self.clock.set(now_s)
        failure = Failure(
            Cause.PREEMPTED,
            "the run was interrupted during this computation; no action is needed, as the run has resumed",
        )
        lost = [self._make_failure(assignment, failure) for assignment in outstanding]
        self._held[:0] = [*lost, *(Left(worker, Cause.PREEMPTED) for worker in present)]

    def interrupt(self) -> None:
        self._is_interrupted = True
        self._wake()

    def _wake(self) -> None:
        self._notifications.put(None)

    def close(self) -> None:
        """Disconnect all workers and stop the launched ones. Takes at most a few seconds."""
        with self._launching:
            self.closed.set()
        self._server.close()
        if self._launcher is not None:
            self._launcher.close()
        for item in list(self._outstanding.by_key.values()):
            self.exports.remove_files(item.work)

    def prepare_drain(self) -> Callable[[], bool]:
        """Have the engine take a snapshot; see `Watcher`."""
        self.drain_saved.clear()
        self._drain_noticed = True
        self._wake()
        return self.drain_saved.is_set

    def died(self, member: str, reason: str) -> None:
        """Handle the launcher's report that a worker's process has exited."""
        self.starts.note_exit(member, reason)
        if self.memory.note_exit(self._gpus.members.get(member), reason):
            self._wake()
        with self._exits_changed:
            self._exits[member] = reason
            self._exits_changed.notify_all()
        self._server.dismiss(member, f"its process {reason}")

    def _convert_notification(self, notification: PeerJoined | PeerLeft) -> list[Event]:
        peer = notification.peer
        if isinstance(notification, PeerJoined):
            log.info("worker_joined", worker=peer.worker, role=peer.role, shares_memory=peer.shares)
            self._peers[peer.worker] = peer
            self._gpus.note_join(peer.worker)
            self.starts.note_join(peer.worker)
            with self._exits_changed:
                self._exits.pop(peer.worker, None)  # from an earlier process that never connected
            remote = not peer.site and peer.labels.get(HOST, gethostname()) != gethostname()
            return [Joined(peer.worker, peer.slots, peer.role, peer.labels | ({REMOTE: "true"} if remote else {}))]
        if self._peers.get(peer.worker) is not peer:
            return []  # its process was already killed
        if notification.reason == SCALED_DOWN or (peer.role == RANK and notification.reason == FINISHED):
            return self._remove_peer(peer.worker, Cause.PREEMPTED, notification.reason)
        on_lost_node = not peer.site and self._launcher is not None and self._launcher.is_node_lost(peer.worker)
        return self._remove_peer(
            peer.worker, Cause.LOST_NODE if on_lost_node else Cause.LOST_WORKER, notification.reason
        )

    def _convert_result(self, notification: PeerResult, finding: Finding | None) -> list[Event]:
        """ValueStoreFull is raised instead of reported: if journaled, it would fail every resume."""
        peer, result = notification.peer, notification.result
        if result.failure is not None and result.failure.cause is Cause.NO_ROOM and not peer.site:
            raise ValueStoreFull(self.endpoint.run, sanitize_text(result.failure.message))
        key = (result.work_id, result.attempt)
        if (assignment := self._outstanding.by_key.get(key)) is None:
            return []  # already timed out or failed
        if finding and self._gpus.borrows_gpus(peer.worker):  # the worker can only move with its script
            self._borrowed_gpu_fault = f"the script's own GPU is faulty: {finding.message}. Run it on another GPU"
            self._wake()
            return []
        work = assignment.work
        result = self._take_logged(result) if work.kind == RUN_TRIAL else result
        if self.hang_detector is not None:
            self.hang_detector.note_result(work, result)
        if work.kind == COMMAND:
            result = self._command.take_result(result, finding)
        elif not peer.site:
            if result.failure is not None and (finding or result.failure.cause is Cause.DEVICE_ERROR):
                return self._handle_device_error(assignment, result, result.failure, finding)
            if finding and self._gpus.can_retire(self._gpus.locate(peer.worker)):
                return self._handle_device_error(assignment, result, CAUGHT, finding)
            self._device_errors.observe(work, result)
            result = self._device_errors.add_retired_gpus(work, result)
        if work.kind == LEASE and result.failure is not None and result.failure.cause is Cause.TIMEOUT:
            self._outstanding.remove(key)
            return [result, *self._end_hung(assignment)]
        if work.kind == EXPORT and not notification.persisted:
            Thread(target=self._persist_export, args=(notification,), name="persist export", daemon=True).start()
            return []
        if peer.site:
            result = check_site_result(result._replace(report=b""), self._outstanding, self._inspect, self._values)
        if notification.deferred and work.place.role == AGGREGATOR and result.failure is None:
            for ref in [ref for ref in list(self._deferred) if ref not in self._values]:
                self._deferred.pop(ref, None)
            self._deferred.update(dict.fromkeys(map(Ref, notification.deferred), peer))
        if work.kind == JOIN:
            self._members.add(peer.worker)
        took_s = result.computed_s
        if result.failure is None and not peer.site:
            waited_s = result.received_s - self._outstanding.since_s[key]
            self._track_stragglers(work, result, waited_s)
            took_s = max(took_s, waited_s)  # on a slow network, transfers dominate
        self._outstanding.remove(key)
        self._outstanding.record_duration(work.kind, took_s)
        return [result]

    def _take_logged(self, result: Result) -> Result:
        """Store a trial's reports before its result is journaled, so that no curve lacks a step of the journal."""
        record, result = split_logged(result)
        if record:
            self.add_record(result.worker, record, None)
        return result

    def _handle_device_error(
        self, item: Assignment, result: Result, error: Failure, finding: Finding | None
    ) -> list[Event]:
        """Fail the work, and end its worker if that must move or cannot use its device any more."""
        failure, is_moving = self._device_errors.judge(item.worker, item.work, error, finding)
        failed = self._make_failure(item, failure)
        if item.work.kind == RUN_TRIAL:  # it ran in a process of its own
            failed = self._device_errors.add_retired_gpus(item.work, result._replace(failure=failure))
            if not is_moving:
                return [failed]
        elif not is_moving and self._launcher is not None:
            self._launcher.end(item.worker)
        reason = failure.message.partition("\n")[0]
        return [failed, *self._remove_peer(item.worker, Cause.LOST_WORKER, reason, item, blameless=True)]

    def _take_audits(self, events: Sequence[Event]) -> list[Event]:
        """Pass the results of audits to the auditor. Return the other events, and those of workers that it names."""
        others: list[Event] = []
        verdicts: list[Verdict] = []
        for event in events:
            if isinstance(event, Result) and self._auditor.is_audit(event):
                verdicts += self._auditor.record(event)
            else:
                others.append(event)
        for verdict in verdicts:
            for worker, reason in verdict.report().items():
                cause = f"this worker computed a wrong gradient in step {verdict.step}; check its hardware"
                if worker not in self._peers:
                    continue
                location = self._gpus.locate(worker)
                self._gpus.record("hardware", f"audit {verdict.step}", location, cause)
                if self._gpus.can_retire(location):
                    self._gpus.retire(location, cause)
                    others += self._take_audits(self._remove_peer(worker, Cause.LOST_WORKER, reason, blameless=True))
        return others

    def _persist_export(self, notification: PeerResult) -> None:
        try:
            notification = notification._replace(result=self.exports.store(notification.result))
        finally:
            self._notifications.put(notification._replace(persisted=True))

    def _track_stragglers(self, work: Work, result: Result, took_s: float) -> None:
        """Move persistent stragglers to another node. Ignores open-ended work such as trials, whose durations vary."""
        if self._launcher is None:
            return
        if work.kind == LEASE and FASTEST in result.metrics:
            self._stragglers.record(result.worker, LEASE, result.metrics[FASTEST], int(result.metrics[GRADIENTS_DONE]))
        elif work.late is not Late.KEEP and work.counts not in (Counts.TRANSFER, *CONTROL):
            self._stragglers.record(result.worker, work.kind, took_s)
        for slow in self._stragglers.find_stragglers(self._now_s()):
            self._launcher.avoid_node(slow)

    def _remove_peer(
        self, worker: str, cause: Cause, reason: str, hung: Assignment | None = None, *, blameless: bool = False
    ) -> list[Event]:
        """Return failures for a departed worker's assignments, then its Left event.

        Partial outputs of that work, and of the `hung` work item, are deleted so that another worker can write them.
        """
        emit: Callable[..., object] = Warn.RECOVERED.emit
        if cause is Cause.PREEMPTED:
            emit = log.debug if reason == FINISHED else log.info
        emit("worker_left", worker=worker, cause=cause.value, reason=sanitize_text(reason, MAX_REASON_CHARS))
        peer = self._peers.pop(worker)
        self._members.discard(worker)
        self._command.note_loss(worker)
        if peer.shares:
            self._values.abandon(peer.process.hex())
        failure = Failure(Cause.PREEMPTED if blameless else cause, f"{worker} left: {reason}")
        end = "" if failure.cause is Cause.PREEMPTED else self._get_exit_reason(peer)
        if is_self_inflicted(end):  # the same code would exit on other workers too
            failure = Failure(Cause.USER_ERROR, f"process exit: the worker process {end}")
        lost = self._outstanding.list_queued(worker)
        failure = explain_loss(failure, worker, end, lost)
        # A work item that was being repeated has outputs from its first run, which must stay.
        ids = {str(item.work.id) for item in (*lost, *filter(None, [hung])) if item.attempt < FIRST_DIRECT_ATTEMPT}
        self._values.remove([name for name in self._values.names() if name.partition(".")[0] in ids])
        waited = Failure(Cause.PREEMPTED, f"{worker} left before starting this work item")
        failures = [*([failure] if hung is None else []), *[waited] * len(lost)]
        ends: list[Event] = [*map(self._make_failure, lost, failures)]
        control = [item for item in self._outstanding.by_key.values() if item.worker == worker]
        control.sort(key=lambda item: item.work.kind != LEASE)  # only one work item takes the blame
        ends += map(self._make_failure, control, [waited if lost else failure, *[waited] * len(control)])
        return [*ends, Left(worker, cause)]

    def _fail_silent(self) -> list[Event]:
        """Fail the exchange work of members that have stopped sending heartbeats."""
        if not self._members or self._now_s() < self._next_check_s:
            return []
        self._next_check_s = self._now_s() + self._silence.interval_s
        silent = self._silence.check({worker: self._peers[worker].last_message_s for worker in self._members})
        events: list[Event] = []
        for key, item in list(self._outstanding.by_key.items()) if silent else ():
            work, worker, _ = item
            if worker in silent and work.kind != JOIN and (work.counts in CONTROL or RESIDENT in work.params):
                self._peers[worker].give_up(key)
                events.append(self._make_failure(item, Failure(Cause.SILENT, f"{worker} stopped sending heartbeats")))
        return events

    def _get_exit_reason(self, peer: Peer) -> str:
        """Return a worker's exit reason, or "" if unknown. Waits briefly for the launcher's report."""
        with self._exits_changed:
            if self._launcher is not None and not peer.site and peer.role != RANK:
                self._exits_changed.wait_for(lambda: peer.worker in self._exits, NODE_ANSWER_S)
            return self._exits.pop(peer.worker, "")

    def _fail_overdue(self) -> list[Event]:
        """Fail overdue work. A launched worker is killed; any other is told to give up, and its result is ignored."""
        late = self._outstanding.take_overdue()
        events: list[Event] = [
            self._make_failure(item, Failure(Cause.TIMEOUT, "the worker did not answer in time")) for item in late
        ]
        return [*events, *(event for item in late for event in self._end_hung(item))]

    def _end_hung(self, item: Assignment) -> list[Event]:
        work, worker, attempt = item
        if worker not in self._peers:
            return []  # already removed for another overdue item
        if self._launcher is None or self._peers[worker].site:
            self._peers[worker].give_up((work.id, attempt))
            return []
        self._launcher.end(worker)
        return self._remove_peer(worker, Cause.TIMEOUT, f"it hung in {work.kind} {work.id}", item)

    def _make_failure(self, assignment: Assignment, failure: Failure) -> Result:
        work, worker, attempt = assignment
        self._outstanding.remove((work.id, attempt))
        self.exports.remove_files(work)
        return Result(work.id, attempt, worker, {}, {}, 0.0, self._now_s(), failure)

    def _now_s(self) -> float:
        return self.clock.read()


def _sanitize_event(event: Event) -> Event:
    """Sanitize and truncate an event's failure text, so that it is safe to journal, back up and display."""
    if not isinstance(event, Result) or event.failure is None:
        return event
    cause, message, traceback = event.failure
    texts = (redact(sanitize_text(text)) for text in (message, traceback[-MAX_MESSAGE_CHARS:]))
    return event._replace(failure=Failure(cause, *texts))
