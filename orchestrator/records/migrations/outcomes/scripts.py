"""The steps that a command's ranks reported, and the nodes on which it finished."""

from __future__ import annotations

from ripieno.orchestrator.engine.core.messages import COMMAND, FIND_PORT, LEASE, RANK, Counts, Late, Row
from ripieno.orchestrator.records.migrations.outcomes.journal_window import Entry, Job, Reader
from ripieno.orchestrator.records.migrations.outcomes.old_run import OldRun, OldSnapshot
from ripieno.orchestrator.records.migrations.outcomes.reports import add_rounds, decode_report


class Command(Reader):
    """Each start of a command begins by finding a port. Its steps count on from those of the earlier starts."""

    def __init__(self, run: OldRun, start: OldSnapshot) -> None:
        super().__init__(run, start)
        state, ranks = start.strategy, start.strategy.get("ranks", {})
        self._starts: int = state.get("starts", 0)
        self._finished: int = state.get("succeeded", 0)
        self._first_id: int = state.get("first_id", 0)
        self._earlier_steps: int = ranks.get("first_step", 0)
        self._step: int = ranks.get("step", 0)

    def classify(self, job: Job) -> None:
        job.late = Late.KEEP
        if "port" in job.metrics:
            job.kind = FIND_PORT
        elif job.role != RANK and (job.result.computed_s or not job.succeeded):  # an order to a node takes no time
            job.kind = COMMAND
        else:
            job.kind, job.counts = LEASE if job.role == RANK else job.kind, Counts.BACKGROUND

    def observe(self, entry: Entry) -> None:
        for job in entry.arrived:
            if job.kind == FIND_PORT:
                following = self.jobs.get(job.id + 1)
                if following is None or following.kind != FIND_PORT:
                    self._begin_start(job.id)
            elif job.kind == COMMAND and job.succeeded:
                self._finished += 1
                job.add_row(Row(self._starts - 1, {"command/finished_nodes": self._finished}))
            elif job.result.report and job.role == RANK and job.id >= self._first_id:
                self._take_report(job)

    def _begin_start(self, first_id: int) -> None:
        self._starts += 1
        self._earlier_steps += self._step
        self._finished = self._step = 0
        self._first_id = first_id

    def _take_report(self, job: Job) -> None:
        report = decode_report(job.result.report)
        if known := sum(row.step <= self._step for row in report.rows):  # another rank has reported these
            report.times = [times for times in report.times if times.round > self._step]
            del report.rows[:known], report.decided[:known], report.closed[:known]
        if report.rows:
            self._step = report.rows[-1].step
            add_rounds(job.arrival, report, job.result.received_s, job.result.received_s, self._earlier_steps)
        for row in report.rows:
            own = int(row.metrics.get("step", row.step))  # a script that has resumed knows its step
            job.add_row(row._replace(step=self._earlier_steps + own if own == row.step else own))
