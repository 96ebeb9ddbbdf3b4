"""Authentication of remote users by the token in their access file, which the controller verifies."""

from __future__ import annotations

import time
from pathlib import Path
from threading import Lock

from ripieno.orchestrator.client.access_file import ControllerUnreachable
from ripieno.orchestrator.client.client import Client
from ripieno.orchestrator.client.errors import Refused, TooManyRequests

TOKEN_CACHE_S = 60.0
"""Time for which a verified token is cached."""


class Authenticator:
    """A thread-safe cache of the tokens that a state folder's controller has verified."""

    def __init__(self, state: Path) -> None:
        self._state, self._lock = state, Lock()
        self._known: dict[str, tuple[Client, float]] = {}  # token -> (client, expiry)

    def client(self, token: str) -> Client | None:
        """Return a client with the user's own role, or None if the controller rejects the token.

        Raises ControllerUnreachable if the controller is unreachable and the token is not cached.
        """
        with self._lock:
            client, until_s = self._known.get(token, (None, 0.0))
        if client is not None and time.monotonic() < until_s:
            return client
        connection = client or Client(self._state, token=token)
        try:
            connection.cluster()
        except TooManyRequests:
            pass  # the controller applies the rate limit only after it has accepted the token
        except Refused:
            with self._lock:
                self._known.pop(token, None)
            return None
        except ControllerUnreachable:
            if client is None:
                raise
            return client
        with self._lock:
            self._known[token] = connection, time.monotonic() + TOKEN_CACHE_S
        return connection
