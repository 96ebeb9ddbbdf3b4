"""A two-tier value store: memory for values in use, and storage for those that must survive a crash.

Only the methods for tensors import torch, which takes seconds and which a search over a function does not need.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from threading import Lock
from typing import TYPE_CHECKING, Protocol

import numpy as np
from safetensors.numpy import load, save

from ripieno.cluster.shared_memory import Bytes, Draft
from ripieno.cluster.shared_memory import ValueConflict as OtherBytes
from ripieno.orchestrator.engine.core.messages import Ref
from ripieno.orchestrator.engine.tensor_store.persistent_store import MemoryFiles, PersistedValues
from ripieno.orchestrator.errors import ValueConflict

if TYPE_CHECKING:
    from torch import Tensor

    from ripieno.trainers.tensors.safetensors_encoding import Tensors

WRITERS = 8  # concurrent writes; values of LARGE_BYTES or more are written one at a time, since each may be copied
LARGE_BYTES = 1 << 24


class BufferStore(Protocol):
    """The memory tier: named immutable buffers on one host, such as `cluster.shared_memory.SharedFolder`."""

    def write(self, name: str, parts: Sequence[Bytes]) -> None:
        """Store a buffer. Raises ValueConflict if the name already has different contents."""

    def draft(self, size_bytes: int) -> Draft: ...
    def publish(self, name: str, draft: Draft) -> None:
        """Store a filled draft. Raises ValueConflict if the name already has different contents."""

    def read(self, name: str) -> memoryview:
        """Return a read-only view that stays valid while it is referenced. Raises KeyError."""

    def __contains__(self, name: str) -> bool: ...
    def names(self) -> list[str]: ...
    def remove(self, names: Iterable[str]) -> None: ...
    def trim(self) -> None: ...


class PreallocatedTensors(dict[str, "Tensor"]):
    """Tensors allocated directly in the store's memory, so that `put` needs no copy."""

    def __init__(self, tensors: Tensors, draft: Draft) -> None:
        super().__init__(tensors)
        self.draft = draft


class TieredValues:
    """`Values` on top of any `BufferStore`. Persisted values remain available after `release` and to the next engine.

    Tensors from `get` share the carrier's memory, which may be mapped read-only. Writing to them can crash the process.

    Args:
        persisted: Storage for snapshot values. None keeps them in this process, for workers (which never persist) and
            tests.
        kept: Storage for permanent values, which `retain` does not delete.
    """

    def __init__(
        self, buffers: BufferStore, persisted: PersistedValues | None = None, kept: PersistedValues | None = None
    ) -> None:
        self._buffers, self._persisted = buffers, persisted or PersistedValues(MemoryFiles())
        self._kept = kept or PersistedValues(MemoryFiles())
        self._large_write_lock, self.offer = Lock(), self._persisted.offer

    def put(self, ref: Ref, value: Tensors) -> None:
        """Store a value. Storing identical bytes again is a no-op; different bytes raise ValueConflict."""
        from ripieno.trainers.tensors.safetensors_encoding import encode

        if ref in self._persisted and ref not in self._buffers:
            self._persisted.require_same(ref, encode(value))
        try:
            if isinstance(value, PreallocatedTensors):
                self._buffers.publish(ref, value.draft)
            else:
                self._buffers.write(ref, encode(value))
        except OtherBytes:
            raise ValueConflict(ref) from None

    def allocate(self, like: Tensors) -> Tensors:
        """Allocate tensors for a future value; see `Values`. Raises the carrier's error if memory is full."""
        from ripieno.trainers.tensors.safetensors_encoding import decode, make_safetensors_header

        start, _ = make_safetensors_header(like)
        draft = self._buffers.draft(len(start) + sum(tensor.nbytes for tensor in like.values()))
        draft.buffer[: len(start)] = start
        return PreallocatedTensors(decode(draft.buffer), draft)

    def get(self, ref: Ref) -> Tensors:
        """Return a value, which must not be modified. Raises ValueMissing."""
        from ripieno.trainers.tensors.safetensors_encoding import decode

        return decode(self._load_bytes(ref))

    def put_bytes(self, ref: Ref, name: str, data: bytes) -> None:
        """Store bytes as a new value with one tensor of this name."""
        self._buffers.write(ref, [save({name: np.frombuffer(data, np.uint8)})])

    def get_bytes(self, ref: Ref) -> bytes:
        """Return the bytes of a value with one tensor. Raises ValueMissing."""
        (array,) = load(bytes(self._load_bytes(ref))).values()
        return array.tobytes()

    def persist(self, refs: Collection[Ref]) -> None:
        """Write values to storage, skipping those already there.

        Raises ValueMissing or OSError; values written before the error stay persisted.
        Cost: parallel writes make thousands of small values five times faster than writing them in sequence.
        """
        missing = [ref for ref in refs if ref not in self._persisted and ref not in self._kept]
        with ThreadPoolExecutor(WRITERS) as threads:
            deque(threads.map(self._persist, missing), maxlen=0)

    def keep(self, refs: Collection[Ref]) -> None:
        """Store values permanently, overwriting any unjournaled value of the same reference.

        Raises ValueMissing or OSError.
        """
        for ref in refs:
            self._kept.write(ref, self._load_bytes(ref))

    def checksums(self, refs: Collection[Ref]) -> dict[Ref, str]:
        """Return the checksums of the stored values among `refs`, for the next engine to verify."""
        found = ((ref, self._kept.checksum(ref) or self._persisted.checksum(ref)) for ref in refs)
        return {ref: checksum for ref, checksum in found if checksum is not None}

    def register_checksums(self, checksums: Mapping[Ref, str]) -> None:
        """Register the checksums of values stored by an earlier engine. Other files in storage are not trusted."""
        self._persisted.register_checksums(checksums)
        self._kept.register_checksums(checksums)

    def release(self, refs: Collection[Ref]) -> None:
        """Free values from memory. Persisted copies remain."""
        self._buffers.remove(refs)

    def trim(self) -> None:
        """Return the memory of released values to the system."""
        self._buffers.trim()

    def retain(self, keep: Collection[Ref]) -> None:
        """Delete all other persisted values from storage."""
        self._persisted.retain(keep)

    def __contains__(self, ref: object) -> bool:
        return isinstance(ref, str) and (ref in self._buffers or ref in self._persisted or ref in self._kept)

    def _persist(self, ref: Ref) -> None:
        if self._persisted.adopt(ref):
            return
        data = self._load_bytes(ref)
        with self._large_write_lock if data.nbytes >= LARGE_BYTES else nullcontext():
            self._persisted.write(ref, data)

    def _load_bytes(self, ref: Ref) -> memoryview:
        """Read a value from memory, loading it there from storage first if necessary."""
        with suppress(KeyError):
            return self._buffers.read(ref)
        self._load_from_storage(ref)
        return self._load_bytes(ref)

    def _load_from_storage(self, ref: Ref) -> None:
        drafts: list[Draft] = []

        def allocate(size_bytes: int) -> memoryview:
            drafts.append(self._buffers.draft(size_bytes))
            return drafts[0].buffer

        (self._kept if self._kept.has_file(ref) else self._persisted).read(ref, allocate)
        self._buffers.publish(ref, drafts[0])
