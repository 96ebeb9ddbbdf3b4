"""A moving window over a journal, in which the work items are inferred from their results.

A journal has no requests. But work ids count up in request order, a result tells how long it took, and the decision
hash changes only in an event batch that submitted, canceled or decided something.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from operator import attrgetter, itemgetter
from typing import Any

from ripieno.orchestrator.engine.core.messages import (
    CONTROL,
    NO_ACTIONS,
    PREPARE,
    WORKER,
    Actions,
    Assignment,
    Cause,
    ClosedRound,
    Counts,
    EventBatch,
    Joined,
    Late,
    Left,
    Result,
    Row,
    Work,
    WorkResult,
)
from ripieno.orchestrator.engine.journal.records import Ended, Record, Resumed, Snapshot
from ripieno.orchestrator.records.migrations.outcomes.old_run import OldRun, OldSnapshot

type Recovery = tuple[int, EventBatch, Actions] | Resumed | Snapshot | Ended

REACH = 40_000
"""The weight of the entries that a reader can see ahead, and change behind. An entry weighs about one per event."""

ATTEMPTS = {
    Cause.PREEMPTED: inf,
    **dict.fromkeys((Cause.LOST_WORKER, Cause.LOST_NODE), 3),
    **dict.fromkeys((Cause.TIMEOUT, Cause.USER_ERROR, Cause.BAD_REPLY), 2),
}
METRICS = "some metrics"
REPORT_BYTES_PER_WEIGHT = 16
EXACT_S = 1e-9
MAX_OVERHEAD_S = 1.0
"""A worker that began this soon after its previous result got its work at once."""


@dataclass(eq=False, slots=True)
class Entry:
    """An event batch, and the actions that have been inferred for it.

    Attributes:
        resumes: The number of resumes before it.
        has_acted: The decision hash has changed, or is unknown.
        workers: The numbers of ready workers, and of those that have left, after this batch.
        arrived, sent, counted: The jobs that ended, were submitted and were passed to the strategy.
        rows: Each with the position of the event that caused it.
        records: The other records up to the next event batch.
    """

    number: int
    batch: EventBatch
    resumes: int
    has_acted: bool = True
    has_failed: bool = False
    workers: tuple[int, int] = (0, 0)
    actions: Actions = field(default_factory=Actions)
    arrived: list[Job] = field(default_factory=list)
    sent: dict[Job, None] = field(default_factory=dict)
    counted: list[Job] = field(default_factory=list)
    rows: list[tuple[int, Row]] = field(default_factory=list)
    records: list[Resumed | Snapshot | Ended] = field(default_factory=list)

    @property
    def now_s(self) -> float:
        return self.batch.now_s

    @property
    def weight(self) -> int:
        reports = (event.report for event in self.batch.events if isinstance(event, Result))
        return 1 + len(self.batch.events) + sum(map(len, reports)) // REPORT_BYTES_PER_WEIGHT

    def add_row(self, row: Row) -> None:
        """Add a row after those of the events."""
        self.rows.append((len(self.batch.events), row))


@dataclass(eq=False, slots=True)
class Job:
    """One attempt at a work item. A reader sets the fields from `kind` on.

    Attributes:
        latest: The last entry that can have submitted it. `sent` is the one that probably did.
        freed: The entry with its worker's previous result, if that is in the window.
        retry: The next attempt.
        first_latest: For a retry, the `latest` of the first attempt.
    """

    result: Result
    role: str
    arrival: Entry
    position: int
    latest: Entry
    sent: Entry
    freed: Entry | None
    retry: Job | None = None
    first_latest: Entry | None = None
    kind: str = "unknown"
    counts: Counts = Counts.ASIDE
    late: Late = Late.DROP
    round: int = 0
    params: dict[str, Any] = field(default_factory=dict)

    @property
    def id(self) -> int:
        return self.result.work_id

    @property
    def metrics(self) -> Mapping[str, float]:
        return self.result.metrics

    @property
    def succeeded(self) -> bool:
        return self.result.failure is None

    @property
    def requested(self) -> Entry:
        """The last entry that can have requested the work item."""
        return self.first_latest or self.latest

    @property
    def is_final(self) -> bool:
        """False for a failed attempt that the engine has repeated, or was about to."""
        failure = self.result.failure
        return self.retry is None and (failure is None or self.result.attempt >= ATTEMPTS.get(failure.cause, 1))

    @property
    def order(self) -> tuple[int, int]:
        """The sort key for the order of arrival."""
        return self.arrival.number, self.position

    @property
    def is_timed_exactly(self) -> bool:
        """True on virtual workers, which begin their work at once."""
        return abs(self.result.received_s - self.result.computed_s - self.latest.now_s) < EXACT_S

    def send_at(self, entry: Entry) -> None:
        """Correct the entry that submitted it, within what the times allow."""
        if entry.number <= self.latest.number and not self.is_timed_exactly:
            self.sent.sent.pop(self, None)
            self.sent = entry
            entry.sent[self] = None

    def add_row(self, row: Row) -> None:
        self.arrival.rows.append((self.position, row))

    def build_work(self) -> Work:
        last = self
        while last.retry is not None:
            last = last.retry
        return Work(self.id, last.round, last.kind, {}, last.params, counts=last.counts, late=last.late)


class Reader:
    """The base class of the verbs' readers, which describe the jobs and add rows and rounds to the entries.

    Attributes:
        start: The state before the first entry.
        jobs: The last attempt of each work item in the window, by id. It includes those that arrive later.
    """

    def __init__(self, run: OldRun, start: OldSnapshot) -> None:
        self.run = run
        self.start = start
        self.jobs: dict[int, Job] = {}
        self._open: tuple[float, set[int]] | None = None

    def classify(self, job: Job) -> None:
        """Set a job's kind from its result alone."""

    def request(self, job: Job) -> None:
        """Take each work item's last attempt, in request order."""

    def observe(self, entry: Entry) -> None:
        """Take each entry in order, after the requests of its results."""

    def finish(self, last: Entry) -> None:
        """Take the journal's last entry again."""

    def list_told(self, entry: Entry) -> list[Job]:
        """Return an entry's results in the order in which an asynchronous strategy got them: the late ones first."""
        pending = self._open[1] if self._open else set()
        return sorted(entry.arrived, key=lambda job: job.id in pending and job.succeeded)

    def follow_open_round(self, entry: Entry, number: int) -> None:
        """Follow the one round of an asynchronous strategy, which closes at a result and reopens with a request."""
        opened_s, pending = self._open or (entry.now_s, set())
        if arrived := sum(job.id in pending and job.succeeded for job in entry.arrived):
            closed = ClosedRound(number, opened_s, entry.now_s, entry.now_s, 1, len(pending), len(pending), arrived)
            entry.actions.closed.append(closed)
            opened_s, pending = entry.now_s, set()
        pending.update(job.id for job in entry.sent if job.build_work().counts is Counts.QUORUM)
        self._open = (opened_s, pending) if pending else None


def close_own_round(job: Job) -> None:
    """Close the round that consists of this job alone."""
    if job.succeeded:
        now_s = job.arrival.now_s
        job.arrival.actions.closed.append(ClosedRound(job.round, job.sent.now_s, now_s, now_s, 1, 1, 1, 1))


def find_last(jobs: Iterable[Job]) -> Job:
    """Return the job that arrived last."""
    return max(jobs, key=attrgetter("order"))


class JournalWindow:
    """Passes an unbroken part of a journal to a reader. Cost: O(log REACH) per result, and O(REACH) memory."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._jobs = reader.jobs
        self._number = reader.start.batches
        self._resumes = 0
        self._next_id: int | None = None
        self._ahead: deque[Entry] = deque()
        self._behind: deque[Entry] = deque()
        self._weights = [0, 0]  # of those two
        self._acted: list[Entry] = []
        self._freed: dict[str, Entry] = {}
        workers: Mapping[str, Sequence[Any]] = reader.start.core.get("placement", {}).get("workers", {})
        self._roles = {name: Joined(*joined).role for name, joined in workers.items()}
        self._ready = {name for name, role in self._roles.items() if role == WORKER}
        self._absent: set[str] = set()

    def read(self) -> Iterator[Recovery]:
        """Yield each event batch with its number and actions, and the records between them."""
        last = None
        for record in self._reader.run.read_records(self._reader.start):
            last = self._add(record, last)
            while self._weights[0] > REACH and len(self._ahead) > 1:
                yield from self._advance()
        while self._ahead:
            yield from self._advance()
        if last is not None:
            with self._reader.run.skip_unreadable(METRICS):
                self._reader.finish(last)
        while self._behind:
            yield from self._emit()

    def _add(self, record: Record, last: Entry | None) -> Entry | None:
        if last is not None and isinstance(record, Resumed | Snapshot | Ended):
            last.records.append(record)
            self._resumes += isinstance(record, Resumed)
            last.has_failed |= isinstance(record, Ended) and record.outcome == "failed"
        if not isinstance(record, EventBatch):
            return last
        if last is not None:
            last.has_acted = not record.decisions or record.decisions != last.batch.decisions
            self._acted += [last] * last.has_acted
        self._number += 1
        entry = Entry(self._number, record, self._resumes)
        for position, event in enumerate(record.events):
            if isinstance(event, Result):
                self._add_result(entry, position, event)
            else:
                self._change_workers(entry, event)
        entry.workers = len(self._ready), len(self._absent)
        self._ahead.append(entry)
        self._weights[0] += entry.weight
        return entry

    def _change_workers(self, entry: Entry, event: Joined | Left) -> None:
        self._freed[event.worker] = entry
        if isinstance(event, Joined):
            self._roles[event.worker] = event.role
            if not self._reader.run.layout.prepares_workers:
                self._mark_ready(event.worker)
        elif event.worker in self._ready:
            self._ready.remove(event.worker)
            self._absent.add(event.worker)

    def _mark_ready(self, worker: str) -> None:
        if self._roles.get(worker) == WORKER:
            self._ready.add(worker)
            self._absent.discard(worker)

    def _add_result(self, entry: Entry, position: int, result: Result) -> None:
        earlier = self._jobs.get(result.work_id)
        if earlier is not None and earlier.result.attempt >= result.attempt:
            return
        began_s = result.received_s - result.computed_s
        index = bisect_right(self._acted, began_s + EXACT_S, key=attrgetter("now_s"))
        oldest = (self._behind or self._ahead or [entry])[0]
        latest = self._acted[index - 1] if index and self._acted[index - 1].number >= oldest.number else oldest
        freed = self._freed.get(result.worker)
        freed = freed if freed is not None and oldest.number <= freed.number <= latest.number else None
        job = Job(result, self._roles.get(result.worker, WORKER), entry, position, latest, latest, freed)
        if latest is not entry:
            latest.sent[job] = None
        if freed and freed.has_acted and (result.work_id < 0 or began_s - freed.now_s <= MAX_OVERHEAD_S):
            job.send_at(freed)
        if earlier is not None:
            earlier.retry = job
            job.first_latest = earlier.requested
        if job.id < 0:
            job.kind = PREPARE
        else:
            self._reader.classify(job)
        if job.succeeded:
            self._mark_ready(result.worker)
        if job.counts not in CONTROL:
            self._freed[result.worker] = entry
        self._jobs[job.id] = job
        entry.arrived.append(job)

    def _advance(self) -> Iterator[Recovery]:
        entry = self._ahead.popleft()
        self._behind.append(entry)
        self._weights[0] -= entry.weight
        self._weights[1] += entry.weight
        if not entry.has_failed:
            self._request_up_to(max((job.id for job in (*entry.arrived, *entry.sent)), default=-1))
            with self._reader.run.skip_unreadable(METRICS):
                self._reader.observe(entry)
        while self._weights[1] > REACH and len(self._behind) > 1:
            yield from self._emit()

    def _request_up_to(self, last_id: int) -> None:
        if self._next_id is None:
            self._next_id = min((work_id for work_id in self._jobs if work_id >= 0), default=0)
        for work_id in range(self._next_id, last_id + 1):
            if (job := self._jobs.get(work_id)) and not job.arrival.has_failed:
                with self._reader.run.skip_unreadable(METRICS):
                    self._reader.request(job)
        self._next_id = max(self._next_id, last_id + 1)

    def _emit(self) -> Iterator[Recovery]:
        entry = self._behind.popleft()
        self._weights[1] -= entry.weight
        actions = entry.actions
        for job in sorted(entry.sent, key=lambda job: (job.id >= 0, abs(job.id))):
            actions.submit.append(Assignment(job.build_work(), job.result.worker, job.result.attempt))
        on_arrival = (job for job in entry.arrived if job.counts is not Counts.QUORUM or job.late is Late.KEEP)
        for job in (*on_arrival, *entry.counted):
            if job.succeeded and job.id >= 0:
                actions.completed.append(WorkResult(job.build_work(), job.result, job.sent.now_s))
        actions.rows += (row for _, row in sorted(entry.rows, key=itemgetter(0)))
        yield entry.number, entry.batch, NO_ACTIONS if entry.has_failed else actions
        yield from entry.records
        for job in entry.arrived:
            if self._jobs.get(job.id) is job:
                del self._jobs[job.id]
        if len(self._acted) > 4 * REACH:
            del self._acted[: bisect_right(self._acted, entry.number, key=attrgetter("number"))]
        entry.actions = NO_ACTIONS
        entry.arrived, entry.counted, entry.rows, entry.sent = [], [], [], {}  # or they would chain all entries
        entry.batch = EventBatch(entry.now_s, ())
