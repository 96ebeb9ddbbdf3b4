"""The steps that workers took without the engine, from the journaled reports of leases and of a script's ranks."""

from __future__ import annotations

import zlib

import msgspec

from ripieno.orchestrator.engine.core.messages import ClosedRound, DecisionRecord, GradientTimes, Row, StepEnd
from ripieno.orchestrator.records.migrations.outcomes.journal_window import Entry


class Report(msgspec.Struct):
    """The outcomes in a report."""

    rows: list[Row] = []
    decided: list[DecisionRecord] = []
    closed: list[ClosedRound] = []
    times: list[GradientTimes] = []
    ends: list[StepEnd] = []


def decode_report(data: bytes) -> Report:
    return msgspec.msgpack.decode(zlib.decompress(data), type=Report)


def add_rounds(entry: Entry, report: Report, zero_s: float, now_s: float, first: int = 0) -> None:
    """Add a report's rounds to an entry. Its times count from `zero_s`, and its rounds from `first`."""

    def shift(time_s: float) -> float:
        return min(zero_s + time_s, now_s)

    actions = entry.actions
    actions.decided += (record._replace(round=first + record.round) for record in report.decided)
    for number, opened_s, met_s, closed_s, *counts in report.closed:
        actions.closed.append(ClosedRound(first + number, shift(opened_s), shift(met_s), shift(closed_s), *counts))
    actions.leased += (item._replace(round=first + item.round, ended_s=shift(item.ended_s)) for item in report.times)
    actions.step_ends += report.ends
