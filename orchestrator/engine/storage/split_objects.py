"""Files that are too large for one object of their store.

Such a file NAME is a folder NAME.ripieno-parts. It holds the parts, whose names sort in order, and an index that is
written last. A new version has parts with other names, so an interrupted upload leaves the earlier version whole.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import groupby
from typing import Any

import msgspec
from pyarrow import fs

MAX_OBJECT_BYTES = {
    "s3": 10_000 * (10 << 20),  # S3 takes 10,000 parts per upload, and pyarrow's parts have 10 MiB
    "gcs": 5 << 40,
}
"""The largest object that can be written, by the `type_name` of pyarrow's file system."""

FOLDER_SUFFIX = ".ripieno-parts"
INDEX = "index.json"


class PartIndex(msgspec.Struct, frozen=True):
    """The names of a file's parts in order, and the file's size."""

    parts: list[str]
    size_bytes: int


def write_parts(files: Any, path: str, pieces: Iterable[bytes | bytearray | memoryview], part_bytes: int) -> None:
    """Replace the file at `path` with parts of at most `part_bytes`. Raises OSError. Memory: one piece."""
    folder = path + FOLDER_SUFFIX
    _remove_unused_parts(files, path)
    version = secrets.token_hex(4)
    parts = []
    size_bytes = 0
    for number, group in groupby(_assign_to_parts(pieces, part_bytes), lambda pair: pair[0]):
        parts.append(f"{version}-{number + 1:05}.part")
        with files.open_output_stream(f"{folder}/{parts[-1]}", compression=None) as stream:
            for _, piece in group:
                stream.write(piece)
                stream.flush()
                size_bytes += len(piece)
    with files.open_output_stream(f"{folder}/{INDEX}", compression=None) as stream:
        stream.write(msgspec.json.encode(PartIndex(parts, size_bytes)))
    with suppress(FileNotFoundError):
        files.delete_file(path)  # an earlier, smaller version
    _remove_unused_parts(files, path)


def read_index(files: Any, path: str) -> PartIndex | None:
    """Return the index of the file at `path`, or None unless all its parts have been written. Raises OSError."""
    try:
        with files.open_input_file(f"{path}{FOLDER_SUFFIX}/{INDEX}") as file:
            return msgspec.json.decode(file.read(), type=PartIndex)
    except FileNotFoundError, msgspec.DecodeError:
        return None


def remove_parts(files: Any, path: str) -> None:
    """Delete the parts of the file at `path`, if it has any. Raises OSError."""
    folder = path + FOLDER_SUFFIX
    if files.get_file_info(folder).type != fs.FileType.Directory:
        return
    with suppress(FileNotFoundError):
        files.delete_file(f"{folder}/{INDEX}")  # first, so that no index names a missing part
    with suppress(FileNotFoundError):
        files.delete_dir(folder)


def _remove_unused_parts(files: Any, path: str) -> None:
    """Delete the parts of earlier versions and of interrupted uploads."""
    index = read_index(files, path)
    used = [INDEX, *index.parts] if index else []
    for info in files.get_file_info(fs.FileSelector(path + FOLDER_SUFFIX, allow_not_found=True)):
        if info.is_file and info.base_name not in used:
            files.delete_file(info.path)


def _assign_to_parts(
    pieces: Iterable[bytes | bytearray | memoryview], part_bytes: int
) -> Iterator[tuple[int, memoryview]]:
    """Yield the pieces with the number of their part, cut where a part ends."""
    offset = 0
    for piece in pieces:
        rest = memoryview(piece).cast("B")
        while rest:
            number, used_bytes = divmod(offset, part_bytes)
            head = rest[: part_bytes - used_bytes]
            yield number, head
            offset += len(head)
            rest = rest[len(head) :]
