"""A cached copy of MLflow's empty SQLite database, whose creation takes a second for some sixty migrations."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import mlflow

from ripieno._shared.atomic_writes import write_atomically
from ripieno.orchestrator.engine.storage.cache_folder import hash_values, open_cache
from ripieno.orchestrator.engine.storage.mlflow_uris import SQLITE

VERSION_TABLE = "alembic_version"
COPIED_TABLES = (VERSION_TABLE, "workspaces")
"""The tables whose rows come from migrations."""


@contextmanager
def reuse_empty_database(uri: str) -> Iterator[None]:
    """Surround the first use of a locked store. A new SQLite database comes from the cache, or else fills it."""
    database, cached = Path(uri.removeprefix(SQLITE)), None
    with suppress(OSError):
        if uri.startswith(SQLITE) and not {*"?%"} & {*uri} and not (database.exists() and database.stat().st_size):
            cached = open_cache() / f"mlflow-{hash_values([mlflow.__version__, sqlite3.sqlite_version])[:16]}.db"
    is_copied = cached is not None and _copy_from_cache(cached, database)
    yield
    if cached is not None and not is_copied:
        with suppress(OSError, sqlite3.Error):
            _fill_cache(cached, database)


def _copy_from_cache(cached: Path, database: Path) -> bool:
    """Return whether the copy was made. It is one transaction, so a failure leaves the database empty."""
    with suppress(OSError, sqlite3.Error, MemoryError), closing(sqlite3.connect(":memory:")) as source:
        source.deserialize(cached.read_bytes())
        if source.execute("PRAGMA quick_check").fetchall() == [("ok",)] and _count_rows(source, VERSION_TABLE):
            with closing(sqlite3.connect(database)) as target:
                if not _count_rows(target, "sqlite_master"):
                    source.backup(target)
                    return True
    return False


def _fill_cache(cached: Path, database: Path) -> None:
    """Store the database without its experiments, unless it has other rows that may be its own."""
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as copy:
        with closing(sqlite3.connect(database)) as source:
            source.backup(copy)
        copy.execute("DELETE FROM experiments")  # MLflow adds its default one, which has a path, if there is none
        copy.execute("VACUUM")
        tables = [name for (name,) in copy.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()]
        if not any(_count_rows(copy, table) for table in tables if table not in COPIED_TABLES):
            with write_atomically(cached, scratch=cached.parent) as file:
                file.write_bytes(copy.serialize())


def _count_rows(database: sqlite3.Connection, table: str) -> int:
    return int(database.execute(f'SELECT count(*) FROM "{table}"').fetchone()[0])
