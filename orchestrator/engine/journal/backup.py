"""Backup of a journal's closed segments and snapshots to remote storage, and recovery from there."""

import gzip
import json
import re
import zlib
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

import msgspec
import structlog

from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.engine.journal.record_serialization import decode, encode
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.journal.segment_file_format import Header, SegmentReader, encode_frame, encode_header
from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably
from ripieno.orchestrator.engine.storage.storage_lease import get_fence
from ripieno.orchestrator.engine.storage.withheld_values import find_secrets, hide_values
from ripieno.orchestrator.errors import CopyConflict, JournalDamaged

_MANIFEST = "manifest.json"
SHOWN_CHARACTERS = 80  # characters of an invalid name shown in errors
_FILE = re.compile(r"(segment|snapshot)-(\d{1,18})\.(?:log\.gz|json)")
_log = structlog.get_logger()


class _ManifestEntry(NamedTuple):
    """A manifest entry."""

    size_bytes: int
    sha256: str


class BackupRecord(msgspec.Struct, frozen=True):
    """The contents of `RunFolder.backup`: the last engine's lease and location, and whether it uploaded everything."""

    lease: str = ""
    location: str = ""
    complete: bool = True

    @property
    def fence(self) -> int:
        return get_fence(self.lease)


def read_backup_record(files: RunFolder) -> BackupRecord:
    """Return a run's record. A run without one has not uploaded its outputs."""
    try:
        return msgspec.json.decode(files.backup.read_bytes(), type=BackupRecord)
    except OSError, msgspec.DecodeError:
        return BackupRecord(complete=False)


class JournalBackup:
    """The backup of one run's journal, in a storage location of its own.

    The manifest is written last, and only files that it lists with a matching checksum are valid. Use it from one
    thread at a time. That need not be the engine's thread, because only immutable files are read.

    Args:
        segments: The run's journal folder.
        snapshots: The run's snapshot folder.
        fence: The fencing number of the last lease in storage that these folders were written under.
    """

    def __init__(self, storage: Storage, segments: Path, snapshots: Path, fence: int = 0) -> None:
        self._storage, self._fence, self._stored_fence = storage, fence, 0
        self._folders = {"segment": segments, "snapshot": snapshots}
        self._cached: dict[str, _ManifestEntry] = {}  # of local segments

    def copy(self) -> None:
        """Upload new closed files, and delete backed-up files that were discarded locally.

        Raises:
            CopyConflict: The storage holds a different journal.
            OSError: Reading or writing failed. The previous backup stays valid, and the next call continues.

        Cost: one small read plus the new files. The first call reads all closed files.
        """
        manifest = self._read_manifest_or_empty()
        local = self._list_local_files()
        self._require_same_segments(local, manifest)
        now = {name: copied for name, copied in manifest.items() if name in local or not _was_discarded(name, local)}
        for name, path in local.items():
            copied = self._describe_cached(name, path)
            if manifest.get(name) != copied:
                self._storage.write(name, [_read_shared(path)])
                now[name] = copied
        if now != manifest:
            self._write_manifest(now)
        for name in manifest.keys() - now.keys():
            self._storage.remove(name)

    def exists(self) -> bool:
        """Return whether the storage has a backup. Raises OSError."""
        return _MANIFEST in self._storage.names()

    def require_current(self) -> None:
        """Raise CopyConflict if the backup has other or later records than the local journal. Raises OSError."""
        local, manifest = self._list_local_files(), self._read_manifest_or_empty()
        self._require_same_segments(local, manifest)
        unknown = [name for name in manifest if name.startswith("segment") and name not in local]
        if unknown and self._stored_fence > self._fence:  # a later engine wrote them; we did not discard them
            raise CopyConflict(unknown[0])

    def restore(self) -> tuple[str, ...]:
        """Download the backup into the run's folders, which should be empty or missing.

        The journal ends before the first missing or corrupt segment. Lost files are removed from the manifest, because
        the run continues from the recovered state.

        Returns:
            One sentence per lost file.

        Raises:
            JournalDamaged: There is no backup, or its manifest is unreadable.
            OSError: Reading or writing failed.
        """
        manifest = self._read_manifest()
        for folder in self._folders.values():
            folder.mkdir(parents=True, exist_ok=True)
        lost: dict[str, str] = {}
        whole = True
        for name in sorted(manifest, key=_parse_name):
            kind, _ = _parse_name(name)
            data = self._fetch(name, manifest[name])
            if data is None:
                lost[name] = f"{name} is missing or fails its checksum"
                whole = whole and kind != "segment"
            elif kind == "segment" and not whole:
                lost[name] = f"{name} follows a lost segment"
            else:
                write_durably(self._folders[kind] / name, [data])
        if lost:
            self._write_manifest({name: copied for name, copied in manifest.items() if name not in lost})
        return tuple(lost.values())

    def _list_local_files(self) -> dict[str, Path]:
        return {
            path.name: path
            for kind, folder in self._folders.items()
            for path in sorted(folder.glob("*"))
            if (match := _FILE.fullmatch(path.name)) and match[1] == kind
        }

    def _require_same_segments(self, local: Mapping[str, Path], manifest: Mapping[str, _ManifestEntry]) -> None:
        """Raise CopyConflict if a segment differs or is ahead. Snapshots may differ: a new engine can rewrite one."""
        for name in (name for name in manifest if _parse_name(name)[0] == "segment"):
            if name not in local and not _was_discarded(name, local):
                raise CopyConflict(name)
            if name in local and self._describe_cached(name, local[name]) != manifest[name]:
                stored = self._fetch(name, manifest[name]) if _is_first(name) else None
                if stored is None or not _is_same_start(local[name], bytes(stored)):
                    raise CopyConflict(name)
                self._cached[name] = manifest[name]

    def _describe_cached(self, name: str, path: Path) -> _ManifestEntry:
        if name not in self._cached or name.startswith("snapshot"):
            self._cached[name] = _describe(_read_shared(path))
        return self._cached[name]

    def _fetch(self, name: str, copied: _ManifestEntry) -> memoryview | None:
        """Return a file's bytes, or None if it is missing or corrupt."""
        try:
            data = self._storage.read(name)
        except FileNotFoundError:
            return None
        return data if _describe(data) == copied else None

    def _write_manifest(self, files: Mapping[str, _ManifestEntry]) -> None:
        self._storage.write(_MANIFEST, [json.dumps({"format": 1, "fence": self._fence, "files": files}).encode()])

    def _read_manifest(self) -> dict[str, _ManifestEntry]:
        try:
            content = json.loads(bytes(self._storage.read(_MANIFEST)))
            self._stored_fence = int(content.get("fence", 0))
            return {_check_name(name): _parse_entry(*copied) for name, copied in content["files"].items()}
        except FileNotFoundError:
            raise JournalDamaged(_MANIFEST, 0, "the storage location has no backup of this run's journal") from None
        except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError) as error:
            raise JournalDamaged(_MANIFEST, 0, f"the backup's list of files cannot be read ({error})") from None

    def _read_manifest_or_empty(self) -> dict[str, _ManifestEntry]:
        """Return the manifest, or an empty one if it is unreadable, so that everything is uploaded again."""
        try:
            return self._read_manifest()
        except JournalDamaged as damaged:
            if self.exists():
                _log.info("journal_copied_whole", reason=damaged.reason)
            return {}


def _is_first(name: str) -> bool:
    return _parse_name(name) == ("segment", 1)


def _read_start(file: Path, data: bytes) -> tuple[Header, Started] | None:
    """Return the content of a compressed segment that has only the first record."""
    with suppress(OSError, EOFError, zlib.error, ValueError, msgspec.DecodeError, JournalDamaged):
        segment = SegmentReader(file, gzip.decompress(data))
        match [decode(payload) for payload in segment]:
            case [Started() as started]:
                return segment.header, started
    return None


def _read_shared(file: Path) -> bytes:
    """Return a file as the storage gets it: the first record lacks the spec's secrets."""
    data = file.read_bytes()
    start = _read_start(file, data) if _is_first(file.name) else None
    if start is None or not find_secrets(start[1].spec):
        return data
    header, started = start
    head, seal = encode_header(header)
    frame, _ = encode_frame(encode(started._replace(spec=hide_values(started.spec))), seal)
    return gzip.compress(head + frame, 1, mtime=0)


def _is_same_start(file: Path, stored: bytes) -> bool:
    """Return whether two first segments differ only in how their secrets were hidden, as after an upgrade."""
    own, other = _read_start(file, file.read_bytes()), _read_start(file, stored)
    return own is not None and other is not None and own[0] == other[0] and own[1].spec_sha256 == other[1].spec_sha256


def _describe(data: bytes | memoryview) -> _ManifestEntry:
    return _ManifestEntry(len(data), sha256(data).hexdigest())


def _check_name(name: str) -> str:
    """Return the name, or raise ValueError if it is not a journal file name and so could be a path traversal."""
    if not _FILE.fullmatch(name):
        raise ValueError(f"{sanitize_text(name, SHOWN_CHARACTERS)!r} is not a journal file name")
    return name


def _parse_entry(size_bytes: int, digest: str) -> _ManifestEntry:
    """Build a manifest entry. Raises TypeError."""
    if not (isinstance(size_bytes, int) and isinstance(digest, str)):
        raise TypeError("expected a size and a checksum")
    return _ManifestEntry(size_bytes, digest)


def _parse_name(name: str) -> tuple[str, int]:
    match = _FILE.fullmatch(name)
    return (match[1], int(match[2])) if match else ("", 0)


def _was_discarded(name: str, local: Mapping[str, Path]) -> bool:
    """Return whether a locally missing file was discarded rather than lost: a newer one of its kind exists."""
    kind, number = _parse_name(name)
    return any(other_kind == kind and other > number for other_kind, other in map(_parse_name, local))
