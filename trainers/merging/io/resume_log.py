"""A log of completed shards, which lets an interrupted merge resume."""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from ripieno.trainers.merging.plan import Plan
from ripieno.trainers.merging.tensor_merge import TensorOrigin
from ripieno.trainers.tensors.file_digest import FileDigest

FILE = "whole.jsonl"


class CompletedShard(NamedTuple):
    """A completed shard, with the origin of each of its tensors."""

    sha256: str
    tensors: Mapping[str, TensorOrigin]


class ShardLog:
    """A JSON Lines log with one line that identifies the merge and one line per completed shard.

    The folder is emptied unless it holds completed shards of the same merge.

    Attributes:
        whole: The shards completed by an earlier attempt, by file name.
    """

    def __init__(self, folder: Path, plan: Plan) -> None:
        self._file, merge = folder / FILE, _hash_plan(plan)
        self.whole = _read_completed(self._file, merge)
        if not self.whole:
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(parents=True)
            self._file.write_text(f"{merge}\n")

    def add(self, file: str, shard: CompletedShard) -> None:
        """Record a shard whose file has been closed."""
        with self._file.open("a") as stream:
            stream.write(json.dumps([file, *shard]) + "\n")

    def close(self) -> None:
        """Delete the log once the merge is complete."""
        self._file.unlink()


def _hash_plan(plan: Plan) -> str:
    """Hash the method, options and file identities of a merge. Return "" if a source is in memory."""
    files = [[(str(file), *FileDigest(file).identity) for file in model.files] for model in plan.models]
    own = {name: dict(options) for name, options in plan.own.items()}
    identity = json.dumps([plan.method.name, dict(plan.options), own, files, [*plan.result]], default=str)
    return sha256(identity.encode()).hexdigest() if all(files) else ""


def _read_completed(file: Path, merge: str) -> Mapping[str, CompletedShard]:
    """Return the logged shards of this merge whose checksums still match; the machine may have crashed."""
    if not (merge and file.is_file()):
        return {}
    first, *lines = file.read_text(errors="replace").split("\n")
    shards: dict[str, CompletedShard] = {}
    with suppress(ValueError):  # the last line may be truncated
        for line in lines if first == merge else ():
            name, digest, tensors = json.loads(line)
            shards[name] = CompletedShard(digest, {one: TensorOrigin(origin) for one, origin in tensors.items()})
    return {name: shard for name, shard in shards.items() if _hash_file(file.with_name(name)) == shard.sha256}


def _hash_file(file: Path) -> str | None:
    if not file.is_file():
        return None
    digest = FileDigest(file)
    while digest.hash_more():
        pass
    return digest.finish()
