"""Shipping of user code to nodes that do not share the driver's file system."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import chdir, contextmanager, nullcontext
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
def unpack_code(path: Sequence[str], code: Mapping[str, Any]) -> Iterator[Sequence[str]]:
    """Unpack the code folders that this node lacks, and yield `path` with the copies substituted.

    The first unpacked folder of the project becomes the working directory.

    Args:
        path: The driver's `sys.path`.
        code: By folder, an object reference to its ZIP file, or to the reason why it was not packed.

    Raises:
        CodeUnavailable: A missing folder was not packed.
    """
    missing = [
        folder for folder in code if not (os.access(folder, os.R_OK) if is_copy(folder) else Path(folder).is_dir())
    ]
    if not missing:
        yield path
        return
    with make_scratch_folder() as parent:
        copies = {
            folder: str(parent / f"{number}{COPY_SUFFIX if is_copy(folder) else ''}")
            for number, folder in enumerate(missing)
        }
        for folder, copy in copies.items():
            files = ray.get(code[folder])
            if isinstance(files, str):
                raise CodeUnavailable(folder, files)
            extract_files(open_archive(files), Path(copy))
        project = [copy for copy in copies.values() if not is_copy(copy)]
        with chdir(project[0]) if project else nullcontext():
            yield [_relocate(folder, copies) for folder in path]


def _relocate(path: str, copies: Mapping[str, str]) -> str:
    for folder, copy in sorted(copies.items(), reverse=True):  # a subfolder that was packed by itself comes first
        if Path(path).is_relative_to(folder):
            return str(copy / Path(path).relative_to(folder))
    return path
