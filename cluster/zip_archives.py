"""Deterministic ZIP files that keep scripts executable."""

from __future__ import annotations

import io
import shutil
import stat
import zipfile
from collections.abc import Iterable
from pathlib import Path

EXECUTABLE = (stat.S_IFREG | 0o755) << 16
"""External attributes of an executable file."""


def zip_files(folder: Path, files: Iterable[str], compression: int = zipfile.ZIP_DEFLATED) -> bytes:
    """Zip files given relative to `folder`. `compression` is a `zipfile` constant; none is 25 times faster."""
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as archive:
        for file in files:
            info = zipfile.ZipInfo(file)
            if (folder / file).stat().st_mode & stat.S_IXUSR:
                info.external_attr = EXECUTABLE
            archive.writestr(info, (folder / file).read_bytes(), compression)
    return out.getvalue()


def extract_files(archive: zipfile.ZipFile, folder: Path) -> None:
    """Extract all files. Never writes outside the folder."""
    folder.mkdir(exist_ok=True)
    for info in archive.infolist():
        _restore_mode(info, Path(archive.extract(info, folder)))


def extract_file(archive: zipfile.ZipFile, info: zipfile.ZipInfo, file: Path) -> None:
    """Extract one member to the given path."""
    with archive.open(info) as source, file.open("wb") as target:
        shutil.copyfileobj(source, target)
    _restore_mode(info, file)


def _restore_mode(info: zipfile.ZipInfo, file: Path) -> None:
    if info.external_attr == EXECUTABLE:
        file.chmod(file.stat().st_mode | stat.S_IXUSR)
