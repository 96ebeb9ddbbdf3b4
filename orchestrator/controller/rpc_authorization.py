"""The checks on every RPC: authentication, rate limit and role. Calls that change something are audited."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import wraps
from hmac import compare_digest
from threading import Lock
from typing import Any
from urllib.parse import unquote

import grpc
import structlog

from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.controller.auth import Caller, Role, UserStore
from ripieno.orchestrator.controller.database import QueueUnusable
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.run_queue import Entry, Queue
from ripieno.orchestrator.errors import BadInput, RipienoError
from ripieno.orchestrator.runs.client.errors import NotSubmitted, Refused
from ripieno.orchestrator.runs.client.grpc_connection import PROTOCOL, PROTOCOL_KEY, RATE_LIMIT_KEY, USER
from ripieno.orchestrator.runs.client.run_status import Status
from ripieno.orchestrator.runs.client.script_access import TOKEN_PREFIX, make_script_token
from ripieno.protos.controller_pb2_grpc import ControllerServicer

MAX_SHOWN_CHARS = 1000  # characters of untrusted input quoted in a message
REQUESTS_PER_S, BURST = 50.0, 1000
"""Each user's rate limit. It does not apply to file transfers, or to the state folder's token."""

_log = structlog.get_logger()


class RateLimit:
    """A token bucket per caller. Thread-safe."""

    def __init__(self) -> None:
        self._full_s: dict[str, float] = {}  # by caller: when its bucket is full again
        self._lock = Lock()

    def take(self, caller: str, now_s: float) -> bool:
        """Count a request, or return False if the caller has none left."""
        with self._lock:
            if caller not in self._full_s:
                self._full_s = {name: full_s for name, full_s in self._full_s.items() if full_s > now_s}
            full_s = max(self._full_s.get(caller, now_s), now_s) + 1 / REQUESTS_PER_S
            if full_s - now_s > BURST / REQUESTS_PER_S:
                return False
            self._full_s[caller] = full_s
            return True


class GuardedService(ControllerServicer):
    """Base class of the RPC handlers, which are called from several threads. `token` is the state folder's."""

    def __init__(self, queue: Queue, heartbeats: Heartbeats, token: str) -> None:
        self._queue, self._heartbeats, self._token = queue, heartbeats, token
        self.users, self.rate_limit = UserStore(queue), RateLimit()

    def authenticate(self, metadata: Mapping[str, str | bytes]) -> Caller:
        """Identify a caller from a call's metadata. Raises Refused."""
        if (version := metadata.get(PROTOCOL_KEY)) != PROTOCOL:
            raise Refused(
                f"the client uses protocol version {sanitize_text(str(version), MAX_SHOWN_CHARS)}, but the controller "
                f"uses version {PROTOCOL}; install the same Ripieno version on the client and the controller"
            )
        token = str(metadata.get("authorization", "")).removeprefix("Bearer ")
        if compare_digest(token.encode(), self._token.encode()):
            user = sanitize_text(unquote(str(metadata.get(USER, ""))), MAX_SHOWN_CHARS)
            return Caller(user, Role.OPERATE, local=True)
        if token.startswith(TOKEN_PREFIX):
            return self._authenticate_script(token)
        if (caller := self.users.authenticate(token)) is None:
            raise Refused("the controller does not recognize this token; ask an operator for a new access file")
        if 0 < caller.expires_s <= time.time():
            raise Refused(
                f"the access file of {caller.user} expired on "
                f"{datetime.fromtimestamp(caller.expires_s, UTC):%Y-%m-%d %H:%M} UTC; ask an operator for a new one"
            )
        return caller

    def _authenticate_script(self, token: str) -> Caller:
        entry = self._queue.find(token.removeprefix(TOKEN_PREFIX).partition(":")[0])
        if entry is not None and entry.status in (Status.RUNNING, Status.STOPPING):
            expected = make_script_token(self._token, entry.run, entry.submitted_s)
            if compare_digest(token.encode(), expected.encode()):
                return Caller(entry.user, Role.SUBMIT, projects=[entry.account], script=entry.run)
        raise Refused("this token does not belong to a submitted script that is running")

    def _require_owner(self, entry: Entry, caller: Caller) -> None:
        if caller.role < Role.OPERATE and caller.user != entry.user:
            raise Refused(f"run {entry.run} belongs to {entry.user}; {caller.user} may change only their own runs")

    def _get_entry(self, run: str) -> Entry:
        if (entry := self._queue.find(run)) is None:
            raise NotSubmitted(
                f"no run {sanitize_text(run, MAX_SHOWN_CHARS)!r} was submitted to this controller; `ripieno list` "
                "shows all runs."
            )
        return entry


def require_permission(caller: Caller, minimum: Role, *, for_scripts: bool = False) -> None:
    """Raise Refused unless a caller has the role `minimum`. See `require_role`."""
    if caller.script and not for_scripts:
        raise Refused("permission denied: a script's token can only start that script's own runs")
    if caller.role < minimum:
        raise Refused(
            f"permission denied: {caller.user} has role {caller.role.name.lower()}, but this call needs "
            f"{minimum.name.lower()}; ask an operator for an access file with that role"
        )


def require_role(
    minimum: Role,
    *,
    audited: bool = True,
    metered: bool = True,
    for_scripts: bool = False,
    action: Callable[[Any], str] | None = None,
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Decorate an RPC of a `GuardedService` that requires the role `minimum`. Errors become the status details.

    Args:
        audited: Write every call to the audit log. Rejected calls always are, unless they exceed the rate limit.
        metered: Count the call toward the rate limit. Rejected calls always count.
        for_scripts: Accept the token of a submitted script.
        action: Describes a request for the audit log. Default: the RPC's name.
    """

    def decorate(method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def handle(self: GuardedService, request: Any, context: grpc.ServicerContext) -> Any:
            user, counted = context.peer().rpartition(":")[0], False  # the host, until authenticated
            code, error = grpc.StatusCode.INTERNAL, ""
            try:
                caller = self.authenticate(dict(context.invocation_metadata()))
                user, counted = caller.user, metered
                if metered and not caller.local and not self.rate_limit.take(user, time.monotonic()):
                    raise _RateExceeded
                require_permission(caller, minimum, for_scripts=for_scripts)
                response = method(self, request, caller)
            except _RateExceeded:
                context.set_trailing_metadata(((RATE_LIMIT_KEY, f"{REQUESTS_PER_S:g}"),))
                context.abort(
                    grpc.StatusCode.RESOURCE_EXHAUSTED,
                    f"{user} exceeds the limit of {REQUESTS_PER_S:g} requests per second; send fewer and try again",
                )
            except NotSubmitted as missing:
                code, error = grpc.StatusCode.NOT_FOUND, str(missing)
            except BadInput as refusal:
                code, error = grpc.StatusCode.INVALID_ARGUMENT, str(refusal)
            except (RipienoError, OSError) as failure:
                error = str(failure)
            except Exception as failure:
                _log.exception("request_failed", call=method.__name__, user=user)
                error = f"the controller failed with {type(failure).__name__}: {failure}"
            error = sanitize_text(error, 2 * MAX_SHOWN_CHARS)  # gRPC drops status details above 8 kB
            if (counted or self.rate_limit.take(user, time.monotonic())) if error else audited:
                subject = getattr(request, "run", "") or getattr(request, "user", "")
                with suppress(QueueUnusable):
                    self.users.audit_action(
                        user, action(request) if action else method.__name__.lower(), subject, error
                    )
            return context.abort(code, error) if error else response

        return handle

    return decorate


class _RateExceeded(Exception):
    """The caller's rate limit is used up."""
