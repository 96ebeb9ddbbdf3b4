"""The clients that failed and were left out of rounds, with their reasons, for the run's summary."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

from ripieno.orchestrator.engine.core.messages import Cause, Failure

MAX_NAMED = 20  # clients listed by name; the rest are only counted
MAX_REASON_CHARS = 300  # maximum characters of a reason

TRANSIENT_CAUSES = (Cause.LOST_WORKER, Cause.LOST_NODE, Cause.PREEMPTED, Cause.TIMEOUT, Cause.CANCELLED)
"""Transient failure causes, which say nothing about the client."""


class ExcludedClients(Struct):
    """Failure counts (`times`) and latest `reasons` of the first MAX_NAMED clients; `others` counts the rest."""

    times: dict[str, int] = {}
    reasons: dict[str, str] = {}
    others: int = 0

    def failed(self, client: str, failure: Failure) -> None:
        """Record a permanent failure of a client's work item."""
        if failure.cause in TRANSIENT_CAUSES:
            return
        if client not in self.times and len(self.times) == MAX_NAMED:
            self.others += 1
            return
        self.times[client] = self.times.get(client, 0) + 1
        self.reasons[client] = failure.message[:MAX_REASON_CHARS]

    def rows(self, names: Mapping[str, str] = {}) -> Sequence[tuple[str, str]]:
        """Return (label, text) rows for the summary."""
        rows = [
            f"client {names.get(client, client)}, {_format_count(count)}: {self.reasons[client]}"
            for client, count in self.times.items()
        ]
        if self.others:
            rows.append(f"other clients, {_format_count(self.others)} in total")
        return [("" if number else "left out", row) for number, row in enumerate(rows)]


def describe_untrained(trained: int, population: int, failures: int) -> str:
    """Return a warning if fewer than half of the clients ever contributed an update, or else ""."""
    if 2 * trained >= population:
        return ""
    cause = f"training failed {_format_count(failures)}" if failures else "the others were never sampled or counted"
    return f"only {trained:,} of {population:,} clients ever trained; {cause}"


def _format_count(count: int) -> str:
    return "once" if count == 1 else f"{count:,} times"
