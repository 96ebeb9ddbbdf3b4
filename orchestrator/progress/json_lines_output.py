"""Progress as JSON lines."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from ripieno.orchestrator.core.event_and_action_types import DecisionRecord, Row


def encode_event(event: str, fields: Mapping[str, Any]) -> str:
    """Encode one JSON object whose `event` key gives its type."""
    return json.dumps({"event": event, **fields})


def encode_events(updates: Iterable[Row | DecisionRecord]) -> Iterator[str]:
    """Yield a `recorded` line for each metrics row and a `decision_to_dict` line for each quorum decision."""
    for item in updates:
        if isinstance(item, Row):
            yield encode_event("recorded", {"step": item.step, **item.metrics})
        else:
            yield encode_event("decided", decision_to_dict(item))


def decision_to_dict(item: DecisionRecord) -> dict[str, Any]:
    """Convert a quorum decision and its worker counts to a dict."""
    return {
        "round": item.round,
        "eligible": item.eligible,
        "present": item.present,
        "arrived": item.arrived,
        "wait_for": item.decision.wait_for,
        "why": item.decision.why,
    }
