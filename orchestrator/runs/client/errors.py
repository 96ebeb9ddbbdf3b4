"""Errors for the requests that a controller rejects."""

from __future__ import annotations

from ripieno.orchestrator.errors import BadInput


class Refused(BadInput):
    """The controller rejected a request. `reason` is its message."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return self.reason


class NotSubmitted(Refused):
    """The controller has no such run."""


class TooManyRequests(Refused):
    """The caller exceeds the controller's rate limit."""
