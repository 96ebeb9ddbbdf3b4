"""The permissions of a confined run, and their Landlock rules on this host.

A run reads everything but the hidden paths, and writes only where that is granted. A rule covers all that is below its
path, so a folder that contains a hidden path is granted entry by entry.
"""

from __future__ import annotations

import os
import pwd
import sys
from collections.abc import Iterable, Iterator, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import gettempdir

import ripieno
from ripieno.cluster.confinement.landlock import PLAIN_FILES, READ, READ_DIR, RESOLVE_UNIX, REWRITE, WRITE
from ripieno.cluster.confinement.variables import list_credential_files, list_program_paths
from ripieno.cluster.pickled_messages import accept_other_releases

PRIVATE_FOLDERS = ("/tmp", "/var/tmp", "/dev", "/run/secrets", "/run/credentials", "/run/user")

DEVICES = (
    *("null", "zero", "full", "random", "urandom", "tty", "ptmx", "pts", "log", "shm"),
    *("nvidia*", "gdrdrv", "dxg", "kfd", "dri", "accel*", "infiniband"),
)
SYSTEM_SOCKETS = ("/run/nscd", "/var/lib/sss/pipes", "/run/systemd/resolve", "/run/nvidia-persistenced")
"""The folders of the services that look up users and hosts, and keep GPUs ready."""

MPS_FOLDER = "/tmp/nvidia-mps"
"""The default folder of the pipes of NVIDIA's Multi-Process Service, through which processes share a GPU."""


@accept_other_releases
@dataclass(frozen=True, slots=True)
class Confinement:
    """The limits of one start of a run. Paths are absolute, and count on each host that has them.

    Attributes:
        id: Seven random characters, which name its temporary folder.
        home: Its user's HOME. On a host without the folder two levels above, one of this name is made elsewhere.
        read, write: Its own paths, and those of the runs that it uses.
        plain: Folders in which it may write regular files.
        shared_read, shared_write: The operator's paths, which may be `private` ones.
        private: The operator's folders.
        hidden: Paths that stay hidden even if they are listed.
        variables: Patterns of further variables that it gets from a host.
        images: The container images that it may use.
    """

    id: str
    home: str
    read: Sequence[str] = ()
    write: Sequence[str] = ()
    plain: Sequence[str] = ()
    shared_read: Sequence[str] = ()
    shared_write: Sequence[str] = ()
    private: Sequence[str] = ()
    hidden: Sequence[str] = ()
    variables: Sequence[str] = ()
    images: Sequence[str] = ()

    def list_grants(self, own: Iterable[Path] = ()) -> list[tuple[Path, int]]:
        """Return the paths and rights on this host. `own` are further folders to write to."""
        hidden = self._list_hidden()
        shared_memory = filter(None, [os.environ.get("RIPIENO_SHARED_DIR")])
        devices = (device for pattern in DEVICES for device in Path("/dev").glob(pattern))
        roots: list[tuple[Iterable[Path | str], int]] = [
            (["/", *_list_python_paths(), *list_program_paths(os.environ), *self.read, *self.shared_read], READ),
            (["/proc"], REWRITE),  # CUDA names its threads there
            (_list_mps_folders(), REWRITE | RESOLVE_UNIX),  # to use the pipes, but not to replace them
            (self.plain, PLAIN_FILES),
            ([*devices, *SYSTEM_SOCKETS, *shared_memory, *own, *self.write, *self.shared_write], WRITE),
        ]
        grants = [
            (path, rights) for paths, rights in roots for root in _resolve(paths) for path in _leave_out(root, hidden)
        ]
        return [*grants, (Path("/dev"), READ_DIR)]  # programs look for their GPUs there

    def _list_hidden(self) -> set[Path]:
        private = _resolve([*self.private, *list_private_folders()])
        private -= _resolve(["/", sys.prefix, *self.shared_read, *self.shared_write])
        return {*filter(os.path.exists, private)} | _resolve(
            [*self.hidden, *list_credential_files(os.environ, self.variables)]
        )


def list_private_folders() -> list[str]:
    """Return this host's folders for the home, the temporary files and the secrets of this account."""
    homes = [os.environ.get("HOME", "")]
    with suppress(KeyError):  # a container may run under any number
        homes.append(pwd.getpwuid(os.getuid()).pw_dir)
    return [*homes, gettempdir(), os.environ.get("RAY_TMPDIR", ""), *PRIVATE_FOLDERS]


def _list_mps_folders() -> list[Path]:
    folder = Path(os.environ.get("CUDA_MPS_PIPE_DIRECTORY") or MPS_FOLDER)
    return [] if folder.is_symlink() else [folder]  # any account can make a link in /tmp


def _list_python_paths() -> list[str]:
    package = Path(ripieno.__path__[0])  # in a checkout, its subpackages are links
    return [sys.prefix, sys.base_prefix, *sys.path, str(package), *map(str, filter(Path.is_symlink, package.iterdir()))]


def _resolve(paths: Iterable[Path | str]) -> set[Path]:
    return {Path(os.path.realpath(path)) for path in paths if Path(path).is_absolute()}


def _leave_out(root: Path, hidden: Set[Path]) -> Iterator[Path]:
    """Yield the paths that cover `root`, except for the hidden ones at or below it."""
    below = {path for path in hidden if _is_inside(path, root)}
    if not below:
        yield root
    elif root not in below:
        with suppress(OSError), os.scandir(root) as entries:
            for entry in entries:
                if not entry.is_symlink():
                    yield from _leave_out(Path(entry), below)


def is_granted(path: Path, grants: Iterable[tuple[Path, int]], needed: int) -> bool:
    """Return whether the result of `Confinement.list_grants` gives these rights for a path."""
    resolved = Path(os.path.realpath(path))
    return any(rights & needed == needed and _is_inside(resolved, root) for root, rights in grants)


def _is_inside(path: Path, root: Path) -> bool:
    """Like `is_relative_to`, which would take 15 ms of each start."""
    return f"{path}/".startswith(f"{str(root).rstrip('/')}/")
