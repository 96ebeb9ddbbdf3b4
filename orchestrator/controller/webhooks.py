"""Notifications about runs and nodes. Each is stored with the status change, and delivered at least once."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from html import escape
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.request import HTTPRedirectHandler, Request, build_opener

from sqlalchemy import Column, Double, Insert, Integer, MetaData, String, Table, delete, insert, select, update

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.controller import prometheus_metrics
from ripieno.orchestrator.controller.admin_settings import TeamPolicy, Webhook, load_setting
from ripieno.orchestrator.controller.database import SafeString
from ripieno.orchestrator.controller.node_table import NodeStatus
from ripieno.orchestrator.controller.run_queue import Entry, Queue

TIMEOUT_S = 10.0
RETRY_DELAYS_S = (5, 30, 120, 600, 1800, 3600, 3 * 3600)
BATCH = 100

_TABLE = Table(
    "notifications",
    MetaData(),
    Column("number", Integer, primary_key=True),
    Column("webhook", SafeString, nullable=False),
    Column("body", String, nullable=False),
    Column("attempts", Integer, nullable=False),
    Column("due_s", Double, nullable=False),
)


def build_notifications(entry: Entry, webhooks: Mapping[str, Webhook], hung_s: float | None = None) -> Sequence[Insert]:
    """Return the statements that queue the notifications about a run that has just ended, or hangs at `hung_s`."""
    if entry.joins:  # nodes come and go with their job's demand
        return ()
    requested = entry.get_schedule("notify")
    status = entry.status.value if hung_s is None else "hung"
    body = {
        "text": _format_text(f"Run {entry.run} of {entry.user}: {status}", entry.why),
        "run": entry.run,
        "status": status,
        "why": entry.why,
        "user": entry.user,
        "project": None if entry.account == entry.user else entry.account,
        "submitted_s": entry.submitted_s,
        "ended_s": entry.since_s if hung_s is None else None,
    }
    return [
        _build_insert(name, body, hung_s or entry.since_s)
        for name, webhook in webhooks.items()
        if status in webhook.statuses and (webhook.all_runs or (isinstance(requested, list) and name in requested))
    ]


def build_node_notifications(
    node: str, status: NodeStatus, webhooks: Mapping[str, Webhook], now_s: float
) -> Sequence[Insert]:
    """Return the statements that queue the notifications about a node's new state."""
    text = _format_text(f"Node {node}: {status.state}", status.reason)
    body = {"text": text, "node": node, "state": status.state, "why": status.reason, "at_s": now_s}
    return [_build_insert(name, body, now_s) for name, webhook in webhooks.items() if webhook.nodes]


def _format_text(summary: str, why: str) -> str:
    return escape(f"{summary}. {why}" if why else summary, quote=False)  # chat services read <…> as a mention or link


def _build_insert(webhook: str, body: Mapping[str, object], due_s: float) -> Insert:
    return insert(_TABLE).values(webhook=webhook, body=json.dumps(body), attempts=0, due_s=due_s)


def deliver_notifications(queue: Queue, now_s: float) -> None:
    """Send the notifications that are due. A webhook that fails is not tried again in the same call."""
    with queue.transaction() as connection:
        due = connection.execute(select(_TABLE).where(_TABLE.c.due_s <= now_s).order_by("number").limit(BATCH)).all()
    errors = dict[str, str]()
    for number, name, body, attempts, _ in due:
        if not errors.get(name):
            webhook = load_setting(queue, TeamPolicy).webhooks.get(name)  # the operator may have removed it
            errors[name] = _post(webhook.url, body) if webhook else ""
        with queue.transaction() as connection:
            this_row = _TABLE.c.number == number
            if errors[name] and attempts < len(RETRY_DELAYS_S):
                retry = {"attempts": attempts + 1, "due_s": now_s + RETRY_DELAYS_S[attempts]}
                connection.execute(update(_TABLE).where(this_row).values(retry))
                continue
            connection.execute(delete(_TABLE).where(this_row))
        if errors[name]:
            prometheus_metrics.WEBHOOK_FAILURES.inc()
    for name, error in errors.items():
        if error:
            Warn.DELAYED.emit("webhook_failed", webhook=name, reason=error)


class _NoRedirect(HTTPRedirectHandler):
    """Treats a redirect as an error, since its target is not a destination that the operator allowed."""

    def redirect_request(self, *_: Any, **__: Any) -> None:
        return None


def _post(url: str, body: str) -> str:
    """Post JSON and return the error, or ""."""
    request = Request(url, body.encode(), {"Content-Type": "application/json", "User-Agent": "ripieno"})
    try:
        build_opener(_NoRedirect).open(request, timeout=TIMEOUT_S).close()
    except HTTPError as error:
        error.close()
        return f"HTTP status {error.code}"
    except (OSError, HTTPException, ValueError) as error:
        return f"{type(error).__name__}: {error}"
    return ""
