"""Large values pass through the engine in bounded pieces."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
import torch

from ripieno.cluster.mmap_cache import PIECE_BYTES, drop_pages
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.worker_connections.chunked_tensor_transfer import ChunkAssembler, split
from ripieno.orchestrator.engine.core.messages import Ref
from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.engine.tensor_store.persistent_store import PersistedValues
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.runs.lifecycle.checkpoint_writing import iter_tensor_pieces
from ripieno.trainers import fingerprint

SIZE_BYTES = 100 << 20
FIRST, SECOND = Ref("1.weights"), Ref("2.weights")


def read_status_bytes(key: str) -> int:
    return int(Path("/proc/self/status").read_text().split(f"{key}:")[1].split()[0]) * 1024


@contextmanager
def limit_memory(limit_bytes: int) -> Iterator[None]:
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = read_status_bytes("VmRSS")
    yield
    assert read_status_bytes("VmHWM") - before < limit_bytes


@pytest.mark.slow
def test_a_value_is_transferred_persisted_loaded_and_hashed_without_being_resident(tmp_path: Path) -> None:
    value = {"parameters": torch.arange(SIZE_BYTES // 4, dtype=torch.int32)}
    with closing(SharedFolder(tmp_path / "shared", create=True)) as folder:
        values = SharedValues(folder, PersistedValues(Storage(str(tmp_path / "values"))))
        values.put(FIRST, value)
        with limit_memory(SIZE_BYTES // 2):
            joiner = ChunkAssembler(folder.draft)
            (draft,) = filter(None, map(joiner.add, split(SECOND, folder.read(FIRST))))
            folder.publish(SECOND, draft)
            values.persist([SECOND])
            values.release([SECOND])
            digest = fingerprint(values.get(SECOND), iter_tensor_pieces)
    assert digest == fingerprint(value)


def test_dropping_pages_leaves_private_memory_alone() -> None:
    data = bytearray(b"x" * 2 * PIECE_BYTES)
    drop_pages(memoryview(data))
    assert data.count(b"x") == len(data)
