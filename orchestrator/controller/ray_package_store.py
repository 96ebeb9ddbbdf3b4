"""The packages that Ray's clients upload for their jobs. Each user has a folder, because a name proves no content."""

from __future__ import annotations

import io
import lzma
import re
import tarfile
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path, PurePosixPath
from threading import Lock
from typing import NamedTuple

from ripieno.cluster.zip_archives import FileContent, open_archive, zip_contents
from ripieno.orchestrator.engine.storage.safe_file_writes import private_files, write_durably
from ripieno.orchestrator.engine.storage.user_code_archive import MAX_PACKAGE_BYTES
from ripieno.orchestrator.runs.client.errors import Refused

NAME = re.compile(r"\w[\w.+!-]{0,200}\.(zip|whl|tar\.gz|tgz|tar\.xz)", re.ASCII)
MAX_UNPACKED_BYTES = 10 * MAX_PACKAGE_BYTES
TOO_LARGE = (
    f"a job's packages may have at most {MAX_PACKAGE_BYTES >> 20} MiB, and {MAX_UNPACKED_BYTES >> 20} MiB unpacked. "
    "List large files in .gitignore or in the runtime environment's `excludes`, and keep data on storage that the "
    "cluster can read"
)

_lock = Lock()


class _Member(NamedTuple):
    """An entry of an archive. `paths` has its name and, for a link, its target."""

    paths: Sequence[str]
    size_bytes: int


class RayPackages:
    """The store in a controller's folder. Thread-safe. A submission copies its packages, so any may be removed."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / "ray-packages"

    def has(self, user: str, name: str) -> bool:
        """Return whether the client can skip an upload. A wheel is named by its version, so it may have changed."""
        file = self._locate(user, name)
        with _lock:
            if not file.exists() or name.endswith(".whl"):
                return False
            file.touch()
            return True

    def add(self, user: str, name: str, data: bytes) -> None:
        """Raises Refused if the package is too large or damaged, or has a path that leads outside."""
        file = self._locate(user, name)
        _check_package(name, data)
        with _lock, private_files():
            file.parent.mkdir(parents=True, exist_ok=True)
            write_durably(file, [data])

    def pack(self, user: str, names: Sequence[str]) -> bytes:
        """Return one ZIP file with a user's packages, as the upload of a run. Raises Refused."""
        contents = []
        for name in sorted(set(names)):
            try:
                contents.append((name, FileContent(self._locate(user, name).read_bytes())))
            except FileNotFoundError:
                raise Refused(
                    f"{user} has not uploaded the package {name}; give the runtime environment a local folder or "
                    "file, which Ray's client uploads"
                ) from None
            if sum(len(content.data) for _, content in contents) > MAX_PACKAGE_BYTES:
                raise Refused(TOO_LARGE)
        return zip_contents(contents, zipfile.ZIP_STORED)

    def remove_unused(self, since_s: float) -> None:
        """Remove the packages that no client has asked for since a Unix time."""
        for file in self._folder.glob("*/*"):
            with _lock, suppress(FileNotFoundError):
                if file.stat().st_mtime < since_s:
                    file.unlink()

    def _locate(self, user: str, name: str) -> Path:
        if not NAME.fullmatch(name):
            raise Refused(f"{name[:300]!r} is not the name of a package; upload a .zip, .whl, .tar.gz or .tar.xz file")
        return self._folder / sha256(user.encode()).hexdigest() / name


def _check_package(name: str, data: bytes) -> None:
    if len(data) > MAX_PACKAGE_BYTES:
        raise Refused(TOO_LARGE)
    unpacked_bytes = 0
    try:
        for member in (_read_zip if name.endswith((".zip", ".whl")) else _read_tar)(data):
            for path in map(PurePosixPath, member.paths):
                if path.is_absolute() or ".." in path.parts:
                    raise Refused(
                        f"the package {name} has the path {str(path)[:300]!r}, which leads outside; remove it"
                    )
            if (unpacked_bytes := unpacked_bytes + member.size_bytes) > MAX_UNPACKED_BYTES:
                raise Refused(TOO_LARGE)
    except (zipfile.BadZipFile, tarfile.TarError, zlib.error, lzma.LZMAError, EOFError, OSError, RuntimeError) as error:
        raise Refused(f"the package {name} is damaged ({error}); build it again") from None


def _read_zip(data: bytes) -> Iterator[_Member]:
    with open_archive(data) as archive:
        yield from (_Member([info.filename], info.file_size) for info in archive.infolist())
        if damaged := archive.testzip():
            raise zipfile.BadZipFile(f"{damaged} has the wrong checksum")


def _read_tar(data: bytes) -> Iterator[_Member]:
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        yield from (_Member([info.name, info.linkname], info.size) for info in archive)
