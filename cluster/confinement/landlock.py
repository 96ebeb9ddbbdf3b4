"""Linux's Landlock, by which a process gives up rights for itself and all its descendants. It needs no privilege."""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import stat
import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

CREATE_RULESET, ADD_RULE, RESTRICT_SELF = 444, 445, 446  # system calls, equal on x86-64 and arm64
GET_VERSION, PATH_BENEATH = 1, 1
PR_SET_NO_NEW_PRIVS = 38
CAPABILITY_VERSION = 0x20080522

EXECUTE, WRITE_FILE, READ_FILE, READ_DIR, REMOVE_FILE, MAKE_REG = 1, 1 << 1, 1 << 2, 1 << 3, 1 << 5, 1 << 8
TRUNCATE, IOCTL_DEV, RESOLVE_UNIX = 1 << 14, 1 << 15, 1 << 16
OF_FILES = EXECUTE | WRITE_FILE | READ_FILE | TRUNCATE | IOCTL_DEV | RESOLVE_UNIX
SCOPE_SIGNAL = 2

READ = EXECUTE | READ_FILE | READ_DIR
REWRITE = READ | WRITE_FILE | TRUNCATE
PLAIN_FILES = REWRITE | REMOVE_FILE | MAKE_REG
"""Rights that create no link, pipe or folder, so that a trusted process can open whatever it finds."""
WRITE = (1 << 17) - 1

OLDEST_VERSION, TRUNCATE_VERSION, SIGNAL_VERSION, SOCKET_VERSION = 2, 3, 6, 9
"""Version 1 forbids moving a file to another folder, which ordinary programs do."""

_RIGHTS_BY_VERSION = {OLDEST_VERSION: 14, TRUNCATE_VERSION: 15, 5: 16, SOCKET_VERSION: 17}
_libc = ctypes.CDLL(None, use_errno=True)


class CannotConfine(OSError):
    """This machine cannot confine a process. The argument says why, as a clause."""


def find_version() -> int:
    """Return the kernel's version of Landlock. Raises CannotConfine if it has none that can be used."""
    version = int(_libc.syscall(CREATE_RULESET, None, ctypes.c_size_t(0), GET_VERSION))
    if version >= OLDEST_VERSION:
        return version
    if version < 0 and ctypes.get_errno() == errno.EOPNOTSUPP:
        raise CannotConfine("its kernel was started without Landlock (add `landlock` to the boot option `lsm`)")
    release = platform.release()
    if version > 0 or tuple(int(part) for part in release.partition("-")[0].split(".")[:2]) < (5, 19):
        raise CannotConfine(f"it has Linux {release}, and confinement needs 5.19 or later")
    raise CannotConfine("its kernel lacks Landlock, or its container's seccomp profile forbids the `landlock_*` calls")


@contextmanager
def make_ruleset(grants: Iterable[tuple[Path, int]]) -> Iterator[int]:
    """Yield a descriptor for `restrict_self`. Paths that cannot be reached get no rule. Raises CannotConfine."""
    version = find_version()
    handled = (1 << max(count for since, count in _RIGHTS_BY_VERSION.items() if since <= version)) - 1
    settings = struct.pack("QQQ", handled, 0, SCOPE_SIGNAL if version >= SIGNAL_VERSION else 0)
    ruleset = _check(_libc.syscall(CREATE_RULESET, settings, ctypes.c_size_t(len(settings)), 0))
    try:
        for path, rights in grants:
            _add_rule(ruleset, path, rights & handled)
        yield ruleset
    finally:
        os.close(ruleset)


def _add_rule(ruleset: int, path: Path, rights: int) -> None:
    with suppress(OSError):  # a missing rule grants nothing
        handle = os.open(path, os.O_PATH)
        try:
            allowed = rights if stat.S_ISDIR(os.fstat(handle).st_mode) else rights & OF_FILES
            _libc.syscall(ADD_RULE, ruleset, PATH_BENEATH, struct.pack("=Qi", allowed, handle), 0)
        finally:
            os.close(handle)


def restrict_self(ruleset: int) -> None:
    """Confine this process, which must have one thread. It also loses its capabilities. Raises CannotConfine."""
    _check(_libc.prctl(PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0))))
    _check(_libc.capset(struct.pack("Ii", CAPABILITY_VERSION, 0), bytes(24)))
    _check(_libc.syscall(RESTRICT_SELF, ruleset, 0))


def _check(result: int) -> int:
    if result < 0:
        raise CannotConfine(f"its kernel refused to confine a process ({os.strerror(ctypes.get_errno())})")
    return result
