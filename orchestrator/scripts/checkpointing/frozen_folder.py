"""The folder of frozen weights that a training's first save writes, and that its later checkpoints share.

A save writes a new one if a file has been deleted or changed since.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from shutil import rmtree

from torch import Tensor

from ripieno.orchestrator.engine.storage.folder_mirror import list_files
from ripieno.orchestrator.scripts.checkpointing.checkpoint_folder import FROZEN, CheckpointFolder
from ripieno.orchestrator.scripts.checkpointing.tensor_files import (
    count_bytes,
    digest_parts,
    gather_messages,
    read_tensors,
    write_tensors,
)

SMALL_FROZEN_BYTES = 1 << 24
"""Frozen parameters up to this total size are part of each checkpoint."""


class FrozenFolder:
    """One rank's side.

    Args:
        suffix: Tells the folder from another of the same checkpoint.

    Attributes:
        name: "" until the folder is written or read.
    """

    def __init__(self, suffix: str = "") -> None:
        self.name = ""
        self._suffix = suffix
        self._digests: dict[str, int] = {}  # of this rank's part of the folder's tensors
        self._versions: dict[Path, tuple[int, ...]] = {}  # of the files that this rank's node has

    def store(self, checkpoint: Path, tensors: Mapping[str, Tensor], *, is_alone: bool = False) -> set[str]:
        """Return the keys of the tensors that the folder has. All ranks call this, unless one writes alone.

        The others belong into the checkpoint itself, such as a moving average that has changed since the first save.
        """
        is_damaged = any(_read_version(file) != version for file, version in self._versions.items())
        if any(gather_messages(is_damaged, is_alone=is_alone)):
            self.name = ""
            self._versions = {}
        digests = digest_parts(tensors)
        is_large = sum(count_bytes(tensors[key]) for key in digests) > SMALL_FROZEN_BYTES
        expected = self._digests if self.name else digests
        changed = {key for key in tensors if key not in digests or digests[key] != expected.get(key)}
        answers = gather_messages((is_large, frozenset(tensors), changed), is_alone=is_alone)
        keys = tensors.keys() - {key for _, _, theirs in answers for key in theirs}
        if not (keys and all(is_large for is_large, _, _ in answers)) or len({names for _, names, _ in answers}) > 1:
            return set()
        if not self.name:
            path = checkpoint.with_name(FROZEN + checkpoint.name + self._suffix)
            try:
                write_tensors(path, {key: tensors[key] for key in tensors if key in keys}, is_alone=is_alone)
            except BaseException:
                rmtree(path, ignore_errors=True)  # or it would keep a full disk full
                raise
            self._use(path)
            self._digests = {key: digests[key] for key in keys}
        (checkpoint / self.name).touch()
        return keys

    def restore(self, checkpoint: Path, name: str, tensors: Mapping[str, Tensor]) -> None:
        """Fill the tensors from the folder of that name, which later saves then use."""
        if tensors:
            read_tensors(checkpoint.with_name(name), tensors)
            self._use(checkpoint.with_name(name))
            self._digests = digest_parts(tensors)

    def _use(self, path: Path) -> None:
        self.name = path.name
        files = CheckpointFolder(path.parent).list_present(path.name, list_files(path))
        self._versions = {path / file: _read_version(path / file) for file in files}


def _read_version(file: Path) -> tuple[int, ...]:
    """Return what any write to a file changes, since reading all frozen weights at each save would be too slow."""
    with suppress(OSError):
        status = file.stat()
        return status.st_size, status.st_mtime_ns, status.st_ctime_ns
    return ()
