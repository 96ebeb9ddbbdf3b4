"""Shipping of user code to nodes that do not share the driver's file system."""

from __future__ import annotations

import io
import secrets
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import chdir, contextmanager, suppress
from pathlib import Path
from tempfile import gettempdir
from typing import Any

import ray

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.shared_memory_cleanup import reap
from ripieno.cluster.zip_archives import extract_files

PREFIX = "ripieno-code-"


class CodeUnavailable(Exception):
    """A code folder is missing on this node and could not be shipped."""

    def __init__(self, folder: str, problem: str) -> None:
        super().__init__(folder, problem)
        self.folder, self.problem = folder, problem

    def __str__(self) -> str:
        return (
            f"code folder {self.folder} is missing on this node and could not be sent to it: {self.problem}. "
            "Put the folder at the same path on every node."
        )


@contextmanager
def unpack_code(path: Sequence[str], code: Mapping[str, Any]) -> Iterator[Sequence[str]]:
    """Unpack the code folders that this node lacks, and yield `path` with the copies substituted.

    The first unpacked folder becomes the working directory.

    Args:
        path: The driver's `sys.path`.
        code: By folder, an object reference to its ZIP file, or to the reason why it was not packed.

    Raises:
        CodeUnavailable: A missing folder was not packed.
    """
    missing = [folder for folder in code if not Path(folder).is_dir()]
    if not missing:
        yield path
        return
    with suppress(OSError):  # another process may be cleaning up too
        reap(Path(gettempdir()), PREFIX)  # folders of killed processes
    parent = SharedFolder(Path(gettempdir()) / f"{PREFIX}{secrets.token_hex(4)}", create=True)
    try:
        copies = {folder: str(parent.path / str(number)) for number, folder in enumerate(missing)}
        for folder, copy in copies.items():
            files = ray.get(code[folder])
            if isinstance(files, str):
                raise CodeUnavailable(folder, files)
            with zipfile.ZipFile(io.BytesIO(files)) as package:
                extract_files(package, Path(copy))
        with chdir(copies[missing[0]]):
            yield [_relocate(folder, copies) for folder in path]
    finally:
        parent.close()


def _relocate(path: str, copies: Mapping[str, str]) -> str:
    for folder, copy in sorted(copies.items(), reverse=True):  # a subfolder that was packed by itself comes first
        if Path(path).is_relative_to(folder):
            return str(copy / Path(path).relative_to(folder))
    return path
