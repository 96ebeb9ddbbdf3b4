"""The stored outputs of frozen blocks: one SQLite file that a host's workers share, within a budget."""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import gettempdir

import torch
from torch import Tensor

from ripieno._shared.warning_kinds import Warn
from ripieno.trainers.tensors.safetensors_encoding import decode, encode

PAGE_BYTES = 1 << 14
BUSY_S = 2.0
"""The timeout of a write while another worker writes. After it, the value is not stored."""


class OutputStore:
    """Tensors by key. Every failure is a miss, so the store decides only how much is computed again.

    When it is full, the oldest quarter makes room. It takes at most half of the disk's free space.

    Attributes:
        make_folder: Returns the folder of the host's workers. Without it, the store is this process's alone.
    """

    def __init__(self) -> None:
        self.make_folder: Callable[[], Path] | None = None
        self._database: sqlite3.Connection | None = None
        self._has_warned = self._is_discredited = False

    def open(self, budget_bytes: int) -> None:
        """Connect, unless connected."""
        if self._database is not None:
            return
        with suppress(OSError, sqlite3.Error):
            path = self.make_folder() / "frozen-outputs.db" if self.make_folder else ""
            pages = max(min(budget_bytes, shutil.disk_usage(gettempdir()).free // 2) // PAGE_BYTES, 8)
            database = sqlite3.connect(path, timeout=BUSY_S, autocommit=True, check_same_thread=False)
            database.executescript(
                f"PRAGMA page_size = {PAGE_BYTES}; PRAGMA synchronous = OFF; PRAGMA journal_mode = WAL;"
                f"PRAGMA max_page_count = {pages}; PRAGMA secure_delete = OFF; PRAGMA journal_size_limit = {1 << 26};"
                "CREATE TABLE IF NOT EXISTS outputs (key BLOB UNIQUE, tensors BLOB)"
            )
            self._database = database

    def read(self, key: bytes) -> list[Tensor] | None:
        """Return the tensors on the host, with the memory layout that they had."""
        found = None
        with suppress(sqlite3.Error):
            if self._database is not None:
                found = self._database.execute("SELECT tensors FROM outputs WHERE key = ?", (key,)).fetchone()
        if found is None:
            return None
        stored = decode(memoryview(bytearray(found[0])))
        pairs = ((stored[f"{n}"], stored[f"{n}.strides"].tolist()) for n in range(len(stored) // 2))
        return [values.new_empty_strided(values.shape, strides).copy_(values) for values, strides in pairs]

    def write(self, key: bytes, tensors: Sequence[Tensor]) -> None:
        """Store dense tensors."""
        stored = {f"{n}": tensor.cpu().contiguous() for n, tensor in enumerate(tensors)}
        stored |= {f"{n}.strides": torch.tensor(each.stride(), dtype=torch.int64) for n, each in enumerate(tensors)}
        try:
            if self._database is None:
                raise sqlite3.OperationalError("its file cannot be created")
            self._database.execute("INSERT OR IGNORE INTO outputs VALUES (?, ?)", (key, b"".join(encode(stored))))
        except (sqlite3.Error, OverflowError) as error:
            self._report(error)

    def discredit(self) -> None:
        """Tell all processes of this store that a result from it was wrong."""
        self._is_discredited = True
        with suppress(sqlite3.Error):
            if self._database is not None:
                self._database.execute("PRAGMA user_version = 1")  # this needs no free page

    def is_discredited(self) -> bool:
        with suppress(sqlite3.Error):
            if self._database is not None:
                self._is_discredited |= self._database.execute("PRAGMA user_version").fetchone() == (1,)
        return self._is_discredited

    def _report(self, error: Exception) -> None:
        code = getattr(error, "sqlite_errorcode", None)
        if code == sqlite3.SQLITE_FULL and self._database is not None:
            with suppress(sqlite3.Error):
                self._database.execute(
                    "DELETE FROM outputs WHERE rowid <= (SELECT (3 * min(rowid) + max(rowid)) / 4 FROM outputs)"
                )
        if code != sqlite3.SQLITE_BUSY and not self._has_warned:
            self._has_warned = True
            Warn.SLOWER.log(
                "note: the cache of frozen blocks cannot keep all outputs (%s), so some are computed again. Raise "
                "cache_frozen_gb, or make room in %s.",
                error,
                gettempdir(),
            )
