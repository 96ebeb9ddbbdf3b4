"""`ripieno show RUN --why`: how many results each round waited for, and why."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from ripieno.orchestrator.core.event_and_action_types import ClosedRound, DecisionRecord
from ripieno.orchestrator.progress.text_and_json_output import decision_to_dict

HEADER = f"{'rounds':>13}  {'eligible':>8}  {'present':>7}  {'arrived':>7}  {'quorum':>9}  {'per round':>9}  why"


@dataclass(slots=True)
class Span:
    """Consecutive rounds with the same decision. `arrived` is that of the last round; `took_s` is their total time."""

    first: int
    last: int
    decided: DecisionRecord
    arrived: int
    rounds: int = 0
    took_s: float = 0.0


def group_rounds(records: Iterable[DecisionRecord | ClosedRound], *, every: bool = False) -> Iterator[Span]:
    """Group rounds while the quorum and the eligible and present counts stay the same. `every` disables grouping."""
    span: Span | None = None
    latest: DecisionRecord | None = None
    for record in records:
        if isinstance(record, DecisionRecord):
            latest = record
            continue
        if latest is None:
            continue
        if span is None or every or not _is_same_decision(span.decided, latest):
            if span is not None:
                yield span
            span = Span(record.round, record.round, latest, record.arrived)
        span.last, span.arrived = record.round, record.arrived
        span.rounds += 1
        span.took_s += record.closed_s - record.opened_s
    if span is not None:
        yield span


def format_span(span: Span) -> str:
    """Format a span as one line below `HEADER`."""
    decided = span.decided
    rounds = f"{span.first}" if span.first == span.last else f"{span.first}-{span.last}"
    return (
        f"{rounds:>13}  {decided.eligible:>8}  {decided.present:>7}  {span.arrived:>7}  "
        f"{decided.decision.wait_for:>9}  {span.took_s / span.rounds:>7.3f} s  {decided.decision.why}"
    )


def encode_span(span: Span) -> str:
    """Format a span as a JSON object."""
    mean_s = span.took_s / span.rounds
    return json.dumps(
        {
            "first": span.first,
            "last": span.last,
            "round_s": mean_s,
            **decision_to_dict(span.decided),
            "arrived": span.arrived,
        }
    )


def _is_same_decision(first: DecisionRecord, other: DecisionRecord) -> bool:
    return (first.eligible, first.present, first.decision.wait_for) == (
        other.eligible,
        other.present,
        other.decision.wait_for,
    )
