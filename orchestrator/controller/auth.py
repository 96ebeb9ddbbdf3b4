"""Users, roles, tokens and the audit log."""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from enum import IntEnum
from hashlib import sha256
from typing import Any, NamedTuple

from sqlalchemy import (
    JSON,
    Column,
    Double,
    Integer,
    MetaData,
    Row,
    String,
    Table,
    Text,
    bindparam,
    delete,
    insert,
    select,
    update,
)

from ripieno.cluster.certificates.public_key_pinning import add_key_usage, remove_expiry
from ripieno.cluster.text_sanitizing import MAX_REASON_CHARS, sanitize_text
from ripieno.cluster.worker_connections.self_signed_certificate import make_certificate
from ripieno.orchestrator.controller.database import SafeString, lock_for_setup
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.runs.client.admin_calls import AuditEntry
from ripieno.orchestrator.runs.client.grpc_connection import SERVER_NAME

CACHE_S = 10.0
"""Time for which a token is not looked up again. A revocation through this controller takes effect at once."""


class Role(IntEnum):
    """A permission level. Each includes the lower ones."""

    VIEW = 1
    SUBMIT = 2  # submit runs and change one's own
    OPERATE = 3  # change any run and manage users


class Caller(NamedTuple):
    """An authenticated caller.

    Attributes:
        local: Uses the state folder's token, so it shares the controller's files and may submit for any project.
        projects: Projects that a non-local user may submit for.
        expires_s: Unix time at which the token expires, or 0.
        script: The run whose script is calling for its user, or "".
    """

    user: str
    role: Role
    local: bool = False
    projects: Sequence[str] = ()
    expires_s: float = 0.0
    script: str = ""


class Identity(NamedTuple):
    """A controller's PEM key and certificate, and the token of its state folder."""

    key: str
    certificate: str
    token: str


METADATA = MetaData()
_USERS = Table(
    "users",
    METADATA,
    Column("user", SafeString(200), primary_key=True),
    Column("token_sha256", String(64), unique=True, nullable=False),
    Column("role", Integer, nullable=False),
    Column("projects", JSON, nullable=False),
    Column("expires_s", Double, nullable=False),
)
_BY_TOKEN = select(_USERS).where(_USERS.c.token_sha256 == bindparam("hash"))
_AUDIT = Table(
    "audit",
    METADATA,
    Column("number", Integer, primary_key=True),
    Column("at_s", Double, nullable=False),
    *(Column(name, SafeString, nullable=False) for name in ("user", "asked", "about", "refused")),
)
_INSERT_AUDIT = insert(_AUDIT)
_IDENTITY = Table("identity", METADATA, *(Column(name, Text, nullable=False) for name in Identity._fields))


class UserStore:
    """The users and audit log of one queue. Thread-safe. Methods raise QueueUnusable."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._callers: dict[str, tuple[float, Caller]] = {}  # by token hash, with the time of the query

    def identity(self) -> Identity:
        """Return the identity, creating it once per queue, so that access files survive a failover."""
        with self._queue.transaction() as connection:
            lock_for_setup(connection)
            if (row := connection.execute(select(_IDENTITY)).first()) is None:
                key, certificate = make_certificate(SERVER_NAME)
                stored = Identity(key.decode(), certificate.decode(), secrets.token_urlsafe(32))
                connection.execute(insert(_IDENTITY).values(stored._asdict()))
            else:
                stored = Identity(*row)
            renewed = stored._replace(
                certificate=add_key_usage(remove_expiry(stored.certificate, stored.key), stored.key)
            )
            if renewed != stored:
                connection.execute(update(_IDENTITY).values(renewed._asdict()))
            return renewed

    def admit(self, user: str, role: Role, projects: Sequence[str] = (), expires_s: float = 0.0) -> str:
        """Add or replace a user and return a new token. The previous token is revoked."""
        token = secrets.token_urlsafe(32)
        with self._queue.transaction() as connection:
            connection.execute(delete(_USERS).where(_USERS.c.user == user))
            connection.execute(
                insert(_USERS).values(
                    user=user, token_sha256=_hash(token), role=role, projects=[*projects], expires_s=expires_s
                )
            )
        self._callers = {}
        return token

    def dismiss(self, user: str) -> bool:
        """Remove a user. Return False if there is none of that name."""
        with self._queue.transaction() as connection:
            removed = connection.execute(delete(_USERS).where(_USERS.c.user == user)).rowcount
        self._callers = {}
        return bool(removed)

    def list_users(self) -> Sequence[Caller]:
        with self._queue.transaction() as connection:
            return [*map(_to_caller, connection.execute(select(_USERS).order_by(_USERS.c.user)))]

    def authenticate(self, token: str) -> Caller | None:
        """Return the user with this token, or None."""
        callers, key, now_s = self._callers, _hash(token), time.monotonic()  # a revocation discards this dict
        if (cached := callers.get(key)) is not None and now_s - cached[0] < CACHE_S:
            return cached[1]
        if (caller := next(map(_to_caller, self._queue.execute(_BY_TOKEN, {"hash": key})), None)) is not None:
            callers[key] = now_s, caller
        return caller

    def audit_action(self, user: str, action: str, subject: str, refused: str = "") -> None:
        """Append an action to the audit log. `subject` is a run or user; `refused` is the error, or ""."""
        texts = {"user": user, "asked": action, "about": subject, "refused": refused}
        values = {name: sanitize_text(text, 8 * MAX_REASON_CHARS) for name, text in texts.items()}
        self._queue.execute(_INSERT_AUDIT, {"at_s": time.time(), **values})

    def read_audit(self, last: int, name: str = "") -> Sequence[AuditEntry]:
        """Return the last entries, oldest first. With `name`, only those by or about that user or run."""
        query = select(_AUDIT).order_by(_AUDIT.c.number.desc()).limit(last)
        if name:
            query = query.where((_AUDIT.c.user == name) | (_AUDIT.c.about == name))
        with self._queue.transaction() as connection:
            return [AuditEntry(*row[1:]) for row in reversed(connection.execute(query).all())]


def _to_caller(row: Row[Any]) -> Caller:
    return Caller(row.user, Role(row.role), projects=row.projects, expires_s=row.expires_s)


def _hash(token: str) -> str:
    return sha256(token.encode()).hexdigest()
