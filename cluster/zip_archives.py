"""Deterministic ZIP files that keep scripts executable."""

from __future__ import annotations

import io
import os
import stat
import zipfile
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

EXECUTABLE = (stat.S_IFREG | 0o755) << 16
"""External attributes of an executable file."""


class FileContent(NamedTuple):
    """The bytes and the executable bit of a file."""

    data: bytes
    is_executable: bool = False


def read_content(file: Path | str) -> FileContent:
    with io.FileIO(file) as opened:
        return FileContent(opened.readall(), bool(os.fstat(opened.fileno()).st_mode & stat.S_IXUSR))


def read_member(archive: zipfile.ZipFile, info: zipfile.ZipInfo) -> FileContent:
    return FileContent(archive.read(info), info.external_attr == EXECUTABLE)


def zip_files(folder: Path, files: Iterable[str], compression: int = zipfile.ZIP_DEFLATED) -> bytes:
    """Zip files given relative to `folder`. `compression` is a `zipfile` constant; none is 25 times faster."""
    return zip_contents(((file, read_content(folder / file)) for file in files), compression)


def zip_contents(contents: Iterable[tuple[str, FileContent]], compression: int = zipfile.ZIP_DEFLATED) -> bytes:
    """Zip pairs of a name and a content."""
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as archive:
        for name, content in contents:
            info = zipfile.ZipInfo(name)
            if content.is_executable:
                info.external_attr = EXECUTABLE
            archive.writestr(info, content.data, compression)
    return out.getvalue()


def open_archive(source: bytes | Path) -> zipfile.ZipFile:
    """Open a ZIP file for reading. Raises BadZipFile."""
    return zipfile.ZipFile(io.BytesIO(source) if isinstance(source, bytes) else source)


def extract_files(archive: zipfile.ZipFile, folder: Path, members: Iterable[zipfile.ZipInfo] | None = None) -> None:
    """Extract the `members`, or else all files. Never writes outside the folder."""
    folder.mkdir(exist_ok=True)
    for info in archive.infolist() if members is None else members:
        file = Path(archive.extract(info, folder))
        if info.external_attr == EXECUTABLE:
            file.chmod(file.stat().st_mode | stat.S_IXUSR)
