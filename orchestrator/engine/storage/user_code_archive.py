"""Packing of a user's code folder into a ZIP file for nodes that cannot access it."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from zipfile import ZIP_DEFLATED, ZIP_STORED

from ripieno._shared.code_importer import get_active_copy, get_active_files
from ripieno.cluster.zip_archives import FileContent, open_archive, read_content, read_member, zip_contents, zip_files
from ripieno.orchestrator.engine.storage.git_status import list_git_files, list_unignored_files
from ripieno.orchestrator.engine.storage.private_working_directory import ARCHIVE, PrivateDirectory
from ripieno.orchestrator.engine.storage.run_folder import SCRIPT_TASKS
from ripieno.orchestrator.errors import BadInput

MAX_PACKAGE_BYTES = 100 << 20
"""Size limit of a package, which is meant for code rather than data."""

MLFLOW_DATABASE = ("mlflow.db", "mlflow.db-journal", "mlflow.db-wal", "mlflow.db-shm")
GENERATED = ("__pycache__", "node_modules", "runs", "mlartifacts", *MLFLOW_DATABASE)
"""Files and folders that are left out unless Git tracks them, like hidden ones and virtual environments."""

ACCESS_KEYS, MAX_ACCESS_BYTES = {"address", "token", "certificate"}, 1 << 16
"""The identifying part of an access file."""


class FolderTooLarge(BadInput):
    """A code folder is too large to upload with a run. `size` is in bytes."""

    def __init__(self, folder: str, size: int) -> None:
        super().__init__(folder, size)
        self.folder, self.size = folder, size

    def __str__(self) -> str:
        return (
            f"{self.folder} is uploaded with the run, but has {self.size / 1e6:,.0f} MB; the limit is "
            f"{MAX_PACKAGE_BYTES / 1e6:,.0f} MB. Start from a folder that has only code, or list the other files in "
            ".gitignore. Keep data on storage that the cluster can read."
        )


def pack_code(working_folder: str, paths: Sequence[str]) -> Mapping[str, bytes | str]:
    """Pack the run's top-level code folders for nodes that cannot access them. A failure is stored as its message.

    The working directory comes first, since a node enters the first folder that it lacks.
    """
    folders = sorted({folder for folder in (working_folder, *paths) if Path(folder).is_dir()})
    tasks = [folder for folder in folders if Path(folder).parent.name == SCRIPT_TASKS]  # packages omit state folders
    separate = [
        folder
        for folder in folders
        if folder not in tasks and not any(Path(folder).is_relative_to(other) for other in folders if other != folder)
    ]
    found: dict[str, bytes | str] = {}
    for folder in dict.fromkeys((*({working_folder} & {*folders}), *separate, *tasks)):
        try:
            private = None if folder in tasks else PrivateDirectory.find(folder)
            if private:  # the upload itself, whatever the run has written since
                found[folder] = private.upload.with_suffix(ARCHIVE).read_bytes()
            else:  # uncompressed, since every cluster run does this
                found[folder] = pack_folder(Path(folder), ZIP_STORED, replaced=_read_kept_sources(folder))
        except (FolderTooLarge, OSError) as error:
            found[folder] = str(error)
    if copy := get_active_copy():
        found[str(copy)] = zip_files(copy, sorted(file.name for file in copy.iterdir()), ZIP_STORED)
    return found


def pack_folder(
    folder: Path,
    compression: int = ZIP_DEFLATED,
    *,
    required: Iterable[str] = (),
    warn: Callable[[str], None] = lambda message: None,
    replaced: Mapping[str, FileContent] = {},
) -> bytes:
    """Zip the files of `list_package_files` and the `required` ones, deterministically.

    Args:
        replaced: Files that are packed with this content, whatever the folder has now.

    Raises:
        FolderTooLarge: The files exceed `MAX_PACKAGE_BYTES`.
    """
    required = set(required)
    files = {*list_package_files(folder, warn), *required} - replaced.keys()
    size = 0
    for name in files:
        with _skip_if_deleted(name, required):
            size += (folder / name).stat().st_size
    if size > MAX_PACKAGE_BYTES:
        raise FolderTooLarge(str(folder), size)

    def read_files() -> Iterator[tuple[str, FileContent]]:
        for name in sorted({*files, *replaced}):
            with _skip_if_deleted(name, required):
                yield name, replaced.get(name) or read_content(folder / name)

    return zip_contents(read_files(), compression)


def _skip_if_deleted(name: str, required: Collection[str]) -> AbstractContextManager[None]:
    """A running program may delete its temporary file after the folder was listed."""
    return nullcontext() if name in required else suppress(FileNotFoundError)


def list_package_files(folder: Path, warn: Callable[[str], None] = lambda message: None) -> Sequence[str]:
    """List the files that Git tracks, with submodules, and other files unless they are ignored, hidden or generated.

    A folder that Git ignores entirely counts as being outside the repository, where only its own `.gitignore` files
    apply. `warn` receives a message for each omission that users may not expect.
    """
    files = _list_files(folder, (), lambda path, why: warn(f"{path.relative_to(folder)} is not uploaded: {why}"))
    return sorted(str(file.relative_to(folder)) for file in files)


def has_untracked_files(folder: Path, package: bytes) -> bool:
    """Return whether a folder's package has a file that Git does not track, directly or through a symbolic link."""
    tracked = list_git_files(folder, "--cached", "--recurse-submodules")
    return any(tracked.isdisjoint([name, *map(str, Path(name).parents)]) for name in open_archive(package).namelist())


def _read_kept_sources(folder: str) -> Mapping[str, FileContent]:
    """Return a folder's source files as the run has copied them."""
    kept = get_active_files()
    prefix = f"{Path(folder).resolve()}/"
    members = {} if kept is None else kept.members
    return {
        file.removeprefix(prefix): read_member(*member) for file, member in members.items() if file.startswith(prefix)
    }


def _list_files(folder: Path, above: Sequence[Path], omit: Callable[[Path, str], None]) -> Iterator[Path]:
    """Yield a folder's files. `above` holds the resolved folders being listed, to detect loops of symbolic links."""
    if folder.resolve() in above:
        return
    tracked, untracked = set[str](), set[str]()
    if not above or folder.is_symlink() or (folder / ".git").exists():
        tracked, untracked = (
            list_git_files(folder, "--cached"),
            list_git_files(folder, "--others", "--exclude-standard"),
        )
    in_git = bool(tracked or untracked)
    if not in_git and (folder / ".gitignore").is_file() and (unignored := list_unignored_files(folder)) is not None:
        untracked = unignored
        in_git = bool(unignored or above)
    for name in sorted(tracked | untracked if in_git else (path.name for path in folder.iterdir())):
        path = folder / name
        if name not in tracked and _is_excluded(folder, name, omit):
            continue
        if name.encode(errors="ignore").decode() != name:
            omit(path, "its name is not valid UTF-8")
        elif path.is_file():
            yield path
        elif not path.is_dir():
            continue
        elif in_git and path.is_symlink() and not any(path.glob("*.py")):
            omit(path, "it links to a folder without Python files, which is assumed to hold data")
        elif name in tracked and not any(path.iterdir()):
            omit(path, "the submodule is empty; run `git submodule update --init`")
        else:
            yield from _list_files(path, (*above, folder.resolve()), omit)


def _is_excluded(folder: Path, name: str, omit: Callable[[Path, str], None]) -> bool:
    """Return whether to leave out a path that Git does not track."""
    path, parts = folder / name, Path(name).parts
    if ".env" in (path.suffix, path.name) or path.name.startswith(".env."):
        if path.is_file():
            omit(path, "it may contain secrets; pass them with the spec key environment.secrets")
        return True
    if any(part.startswith(".") or part in GENERATED for part in parts):
        return True
    return (folder / parts[0] / "pyvenv.cfg").exists() or _is_access_file(path)


def _is_access_file(file: Path) -> bool:
    try:
        if not file.is_file() or file.stat().st_size > MAX_ACCESS_BYTES:
            return False
        content = json.loads(file.read_bytes())
    except FileNotFoundError, ValueError, RecursionError:
        return False
    return isinstance(content, dict) and content.keys() >= ACCESS_KEYS
