"""Connections to the controller's database, its migration, and the protection of its password."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any
from urllib.parse import quote

from alembic import command
from alembic.config import Config
from sqlalchemy import Connection, Dialect, Engine, String, TypeDecorator, create_engine, event, func, make_url, select
from sqlalchemy.exc import ArgumentError, NoSuchModuleError

from ripieno.cluster.text_sanitizing import redact
from ripieno.orchestrator.errors import BadInput, RipienoError

LOCKED_S = 30  # timeout for a locked SQLite file
SETUP_LOCK_KEY = 0x72697069656E70
SILENCE_MS = 15_000
"""Time after which PostgreSQL ends the session of a silent controller, and so releases its locks."""

SESSION_SETTINGS = {
    "tcp_keepalives_idle": 5,
    "tcp_keepalives_interval": 2,
    "tcp_keepalives_count": 5,
    "tcp_user_timeout": SILENCE_MS,
    "idle_in_transaction_session_timeout": SILENCE_MS,
}
CLIENT_SETTINGS = {
    "connect_timeout": 5,
    "keepalives_idle": 3,
    "keepalives_interval": 2,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
}
"""libpq's defaults here. A leader that is cut off notices it before PostgreSQL lets another one lead."""

_UNSTORABLE = re.compile("[\x00\ud800-\udfff]")


LIBPQ_VARIABLES = {"PGPASSWORD": "password", "PGPASSFILE": "passfile", "PGSSLPASSWORD": "sslpassword"}
"""Variables that PostgreSQL's client reads on every connection, with their URL parameters."""


class SafeString(TypeDecorator[str]):
    """A string column that escapes NUL, which PostgreSQL rejects, and surrogates, which UTF-8 cannot encode."""

    impl, cache_ok = String, True

    def process_bind_param(self, value: str | None, dialect: Dialect) -> str | None:
        return value and _UNSTORABLE.sub(lambda found: found[0].encode("unicode_escape").decode(), value)


class QueueUnusable(RipienoError):
    """The database cannot be read or written. `url` has its password masked; its query is left out."""

    def __init__(self, url: str, reason: str) -> None:
        url, reason = url.partition("?")[0], redact(reason)
        super().__init__(url, reason)
        self.url, self.reason = url, reason

    def __str__(self) -> str:
        return (
            f"the queue database {self.url} is unavailable: {self.reason}. Started runs are intact in their own "
            "folders. If the database file is corrupt, move it away and resubmit the runs that had not started."
        )


class DatabaseInvalid(BadInput):
    """The database URL is malformed, or its driver is not installed."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return (
            f"invalid database URL: {self.reason}. Use the form postgresql+psycopg://USER:PASSWORD@HOST/NAME, and "
            "install the driver with `pip install 'ripieno[postgresql]'`."
        )


def connect(url: str, *, autocommit: bool = False) -> Engine:
    """Create a SQLAlchemy engine without connecting; `autocommit` is for PostgreSQL. Raises DatabaseInvalid."""
    try:
        if url.startswith("sqlite"):
            engine = create_engine(url, connect_args={"timeout": LOCKED_S})
            event.listen(engine, "connect", _disable_implicit_transactions)
            event.listen(engine, "begin", _begin)
            return engine
        parsed = make_url(url)
        defaults = {name: value for name, value in CLIENT_SETTINGS.items() if name not in parsed.query}
        uses_libpq = parsed.get_driver_name().startswith("psycopg")
        options = {"isolation_level": "AUTOCOMMIT", "pool_size": 20} if autocommit else {"pool_pre_ping": True}
        engine = create_engine(url, connect_args=defaults if uses_libpq else {}, **options)
    except (NoSuchModuleError, ModuleNotFoundError) as error:
        raise DatabaseInvalid(str(error)) from None
    except ArgumentError, ValueError:  # their messages may quote the password
        raise DatabaseInvalid("it is malformed, or the password is not percent-encoded") from None
    event.listen(engine, "connect", _configure_session)
    return engine


def lock_for_setup(connection: Connection) -> None:
    """Exclude other controllers' setup until the transaction ends. SQLite transactions are exclusive anyway."""
    if connection.dialect.name == "postgresql":
        connection.execute(select(func.pg_advisory_xact_lock(SETUP_LOCK_KEY)))


def upgrade(connection: Connection, revision: str = "head") -> None:
    """Migrate the schema atomically, in the connection's transaction."""
    config = Config()
    config.set_main_option("script_location", str(Path(__file__).parent / "migrations"))
    config.attributes["connection"] = connection
    lock_for_setup(connection)
    command.upgrade(config, revision)


def _configure_session(connection: Any, _: object) -> None:
    connection.cursor().execute("; ".join(f"SET {name} = {value}" for name, value in SESSION_SETTINGS.items()))
    if hasattr(connection, "prepare_threshold") and _is_pooled(connection):
        connection.prepare_threshold = None  # a prepared statement would stay in a session that others get
    connection.commit()


def _is_pooled(connection: Any) -> bool:
    """Return whether a psycopg connection goes through a pooler, which announces a process ID of its own making."""
    (server_pid,) = connection.execute("SELECT pg_backend_pid()").fetchone()
    return bool(server_pid != connection.info.backend_pid)


def _disable_implicit_transactions(connection: Any, _: object) -> None:
    """Turn off sqlite3's implicit transactions, which do not cover schema changes."""
    connection.isolation_level = None


def _begin(connection: Connection) -> None:
    """Begin a write transaction at once, because a read transaction cannot wait to be upgraded."""
    connection.exec_driver_sql("BEGIN IMMEDIATE")


def take_database_password(database: str) -> str:
    """Remove every variable that holds the password of this database URL. Return a URL that needs none of them."""
    os.environ.pop("RIPIENO_DATABASE", None)
    try:
        url = make_url(database)
    except ArgumentError, ValueError:  # empty means SQLite; the queue reports an invalid URL
        return database
    if url.get_backend_name() == "postgresql":
        secrets = {key: value for name, key in LIBPQ_VARIABLES.items() if (value := os.environ.pop(name, ""))}
        inherited = secrets.pop("password", None)
        url = url.update_query_dict({**secrets, **{key: str(url.query[key]) for key in secrets if key in url.query}})
        if not url.password and "password" not in url.query and inherited:
            url = url.set(password=inherited) if url.username else url.update_query_dict({"password": inherited})
    if password := url.password or str(url.query.get("password", "")):
        forms = [f"{before}{text}{after}" for text in (password, quote(password, safe="")) for before, after in FORMS]
        for name, value in list(os.environ.items()):
            if (value == password and name not in NOT_SECRET) or any(form in value for form in forms):
                del os.environ[name]
    return url.render_as_string(hide_password=False)


FORMS = ((":", "@"), ("password=", ""))
"""The text around a password in a connection string."""

NOT_SECRET = ("USER", "LOGNAME", "PGUSER", "PGDATABASE", "PGHOST")
"""Variables that equal a weak password only by coincidence."""
