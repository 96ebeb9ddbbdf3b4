"""A merged model on disk: safetensors shards written tensor by tensor, their index, and last a manifest."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeAlias

from trainers.merging.apply import How
from trainers.merging.companions import take_along
from trainers.merging.errors import DiskTooSmall, ResultNonFinite
from trainers.merging.finite import is_finite
from trainers.merging.ledger import Ledger, Whole
from trainers.merging.on_disk import INDEX, SINGLE
from trainers.merging.plan import Plan
from trainers.merging.sources import Header, Source
from trainers.merging.stream import Made, merge
from trainers.merging.watched import Watched
from trainers.numbers.tensors import bytes_of, header

MANIFEST = "merge.json"
UNFINISHED = ".unfinished"
SHARD_BYTES = 5_000_000_000


Seen: TypeAlias = Callable[[float], None]
"""Is told after each tensor which share of the merge is there; what it raises ends it."""


class Interrupted(Exception):
    """Raised by a `Seen`: the merge is to end so that the next one goes on from there."""


class Shards:
    """A sink that writes model-00001-of-0000N.safetensors, or model.safetensors if one shard is enough.

    A header comes first, so no shard is ever in memory.
    folder: is there. ledger: of it; what it has is not asked for again. shard_bytes: a shard holds more only if one
    tensor does. whole: the shards that are closed, by file.
    """

    def __init__(self, folder: Path, ledger: Ledger, shard_bytes: int, seen: Seen) -> None:
        self._folder, self._ledger, self._limit, self._seen = folder, ledger, shard_bytes, seen
        self._bytes = self._largest = self._put = 0
        self._starts: dict[str, tuple[str, bytes]] = {}  # first tensor of a shard -> its file and header
        self._ends: set[str] = set()
        self._index: dict[str, str] = {}
        self._file: Written | None = None
        self._how: dict[str, How] = {}  # of the open shard
        self.whole: dict[str, Whole] = {}

    def order(self, result: Mapping[str, Header]) -> list[str]:
        """Shard by shard as the tensors come, in a shard as safetensors wants them."""
        groups = _groups(result, self._limit)
        sizes = [entry.like().nbytes for entry in result.values()]
        self._bytes, self._largest = sum(sizes), max(sizes, default=0)
        wanted: list[str] = []
        for number, group in enumerate(groups, start=1):
            file = SINGLE if len(groups) == 1 else f"model-{number:05}-of-{len(groups):05}.safetensors"
            start, names = header({name: result[name].like() for name in group}, {"format": "pt"})
            self._index.update(dict.fromkeys(names, file))
            there = self._ledger.whole.get(file)
            if there is not None and there.tensors.keys() == set(names):
                self.whole[file] = there
                self._put += sum(result[name].like().nbytes for name in names)
                continue
            self._starts[names[0]] = file, start
            self._ends.add(names[-1])
            wanted.extend(names)
        return wanted

    def put(self, made: Made) -> None:
        """Raises ResultNonFinite."""
        name, tensor, how = made
        if how is How.MERGED and not is_finite(tensor):
            raise ResultNonFinite(name, str(tensor.dtype))
        if name in self._starts:
            file, start = self._starts[name]
            self._file, self._how = Written(self._folder / file, self._largest), {}
            self._file.write(start)
        assert self._file is not None, f"{name} comes before the first tensor of its shard"
        self._file.write(bytes_of(tensor))
        self._how[name] = how
        if name in self._ends:
            file = self._index[name]
            self.whole[file] = Whole(self._file.finish(), self._how)
            self._ledger.add(file, self.whole[file])
        self._put += tensor.nbytes
        self._seen(self._put / max(1, self._bytes))

    def write_index(self) -> None:
        """Nothing where there is one shard only: then no index is needed."""
        if len(self.whole) > 1:
            index = {"metadata": {"total_size": self._bytes}, "weight_map": self._index}
            _write_json(self._folder / INDEX, index)


class Written:
    """A file that is being written, and its SHA-256, which takes longer: of each part while the next one is written.

    The system is told to bring what is written to the disk and keep none of it in memory, where it would push out the
    sources; nobody waits for that. The same pages are then used again, which on a virtual machine is far cheaper.
    room_bytes: of parts that wait for the digest.
    """

    def __init__(self, path: Path, room_bytes: int) -> None:
        self._stream, self._digest = path.open("wb"), hashlib.sha256()
        self._aside, self._to_disk = ThreadPoolExecutor(1, "digest"), ThreadPoolExecutor(1, "to disk")
        self._undigested, self._room = deque[tuple[int, Future[None]]](), room_bytes

    def write(self, part: bytes | memoryview) -> None:
        """part: not changed afterwards."""
        self._stream.write(part)
        self._to_disk.submit(os.posix_fadvise, self._stream.fileno(), 0, self._stream.tell(), os.POSIX_FADV_DONTNEED)
        while self._undigested and len(part) > self._room:
            size, digested = self._undigested.popleft()
            digested.result()
            self._room += size
        self._undigested.append((len(part), self._aside.submit(self._digest.update, part)))
        self._room -= len(part)

    def finish(self) -> str:
        """Returns the digest."""
        self._to_disk.shutdown(cancel_futures=True)
        self._stream.close()
        self._aside.shutdown()
        return self._digest.hexdigest()


def merge_to_folder(
    plan: Plan, folder: Path, shard_bytes: int = SHARD_BYTES, seen: Seen = lambda share: None
) -> Mapping[str, Any]:
    """Merges into a folder, and describes it in `merge.json` there, which is returned.

    folder: made if need be; files of the same names are replaced. Nothing is there before all of it is: it is written
    into a folder of its own in there, UNFINISHED. Where the process was killed, or `seen` raised Interrupted, that
    stays, does no harm, and the same merge goes on behind its last whole shard.
    Configuration and tokenizer come along from the first source that is a folder with such files, else from the base.

    Every number is read once: for the merge, and beside it for the files' SHA-256 and to see that it is finite.

    Raises:
        DiskTooSmall: there is no room for the result.
        SourceNonFinite: a source has NaN or Inf; `unusable` finds all such tensors.
        SourceInvalid: a file was changed meanwhile.
        ResultNonFinite: the merge has numbers that its dtype cannot hold.
    """
    there, aside = folder.exists(), folder / UNFINISHED
    try:
        ledger = Ledger(aside, plan)
        needed = plan.result_bytes - sum((aside / file).stat().st_size for file in ledger.whole)
        if (free := shutil.disk_usage(aside).free) < needed:
            raise DiskTooSmall(str(folder), needed, free)
        manifest = _merged_into(aside, Shards(aside, ledger, shard_bytes, seen), plan, folder)
        ledger.close()
        (folder / MANIFEST).unlink(missing_ok=True)
        for path in sorted(aside.iterdir(), key=lambda path: path.name == MANIFEST):  # that comes last
            path.replace(folder / path.name)
        shutil.rmtree(aside)
        return manifest
    except Interrupted:
        raise
    except BaseException:
        shutil.rmtree(aside, ignore_errors=True)
        if not there and folder.is_dir() and not any(folder.iterdir()):
            folder.rmdir()
        raise


def _merged_into(aside: Path, sink: Shards, plan: Plan, folder: Path) -> Mapping[str, Any]:
    """Writes all that the folder will hold."""
    sources = tuple(map(Watched, plan.sources))
    base = None if plan.base is None else Watched(plan.base)
    watched = replace(plan, sources=sources, base=base)
    merge(watched, sink)
    sink.write_index()
    made = {name: how for shard in sink.whole.values() for name, how in shard.tensors.items()}
    files = [
        {"path": str(folder / name), "bytes": (aside / name).stat().st_size, "sha256": digest}
        for name, (digest, _) in sorted(sink.whole.items())
    ]
    manifest = {
        **describe(watched, made),
        "files": files,
        "taken_along": take_along([*plan.sources, *plan.models], aside),
    }
    _write_json(aside / MANIFEST, manifest)
    return manifest


def describe(plan: Plan, made: Mapping[str, How]) -> dict[str, Any]:
    """Describe a merge as its manifest does.

    Args:
        plan: The merge's method, options and sources.
        made: How each tensor came about.
    Returns:
        Plain data, with the size and SHA-256 of each source's files.
    Raises:
        OSError: A source's file cannot be read.
    """
    return {
        "method": plan.method.name,
        "published": plan.method.source,
        "options": dict(plan.options),
        "base": None if plan.base is None else _described(plan.base),
        "sources": [_described(source) for source in plan.sources],
        "tensors": {name: str(how) for name, how in made.items()},
    }


def _described(source: Source) -> Mapping[str, Any]:
    digests = (source if isinstance(source, Watched) else Watched(source)).sha256
    files = [{"path": str(path), "bytes": path.stat().st_size, "sha256": it} for path, it in digests.items()]
    return {"name": source.name, "files": files}


def _groups(result: Mapping[str, Header], limit: int) -> Sequence[Sequence[str]]:
    groups: list[list[str]] = []
    filled = limit
    for name, entry in result.items():
        size = entry.like().nbytes
        if filled + size > limit or not groups:
            groups.append([])
            filled = 0
        groups[-1].append(name)
        filled += size
    return groups


def _write_json(path: Path, content: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(content, indent=1), encoding="utf-8")
