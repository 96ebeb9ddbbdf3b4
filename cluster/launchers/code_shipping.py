"""Shipping of user code to nodes that do not share the driver's file system."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import ray

from ripieno._shared.code_importer import COPY_SUFFIX, is_copy
from ripieno.cluster.scratch_folders import make_scratch_folder
from ripieno.cluster.zip_archives import extract_files, open_archive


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
def unpack_code(code: Mapping[str, Any], temporary: Path | None = None) -> Iterator[Mapping[str, str]]:
    """Unpack the code folders that this node lacks, and yield the copy of each.

    Args:
        code: By folder, an object reference to its ZIP file, or to the reason why it was not packed.
        temporary: The folder for the copies. Default: this process's temporary one.

    Raises:
        CodeUnavailable: A missing folder was not packed.
    """
    missing = [
        folder for folder in code if not (os.access(folder, os.R_OK) if is_copy(folder) else Path(folder).is_dir())
    ]
    if not missing:
        yield {}
        return
    with make_scratch_folder(temporary) as parent:
        copies = {
            folder: str(parent / f"{number}{COPY_SUFFIX if is_copy(folder) else ''}")
            for number, folder in enumerate(missing)
        }
        for folder, copy in copies.items():
            files = ray.get(code[folder])
            if isinstance(files, str):
                raise CodeUnavailable(folder, files)
            extract_files(open_archive(files), Path(copy))
        yield copies


def find_project(copies: Mapping[str, str]) -> str:
    """Return the copy that a member starts in: the first of the project's folders, or "" if the node has them all."""
    return next((copy for copy in copies.values() if not is_copy(copy)), "")


def relocate(path: str, copies: Mapping[str, str]) -> str:
    """Return the place of one of the driver's paths on this node."""
    for folder, copy in sorted(copies.items(), reverse=True):  # a subfolder that was packed by itself comes first
        if Path(path).is_relative_to(folder):
            return str(copy / Path(path).relative_to(folder))
    return path
