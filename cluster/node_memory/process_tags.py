"""Tags by which all processes of a member are found, also those that have left its process tree.

A tag is the soft value of RLIMIT_LOCKS, which Linux has not enforced since 2.4. It survives fork, exec, setsid and the
parent's exit, and needs no privilege. A variable alone would not do: /proc shows a fork's environment as of its exec.
"""

from __future__ import annotations

import os
import resource
import secrets
from contextlib import suppress

RLIMIT_LOCKS = 10

TAG_VARIABLE = "RIPIENO_MEMORY_TAG"
"""Environment variable that carries a member's tag through a fork server."""

ACCOUNT_VARIABLE = "RIPIENO_MEMORY_ACCOUNT"
"""Environment variable that is equal in the members whose memory is added up: RUN, or RUN.NUMBER in a search."""

TRIALS_VARIABLE = "RIPIENO_MEMORY_BY_TRIAL"
"""Environment variable of a member whose supervised commands are trials, which can end without it."""

SUPERVISOR_BIT = 1
"""Set in the tag of the outer process of a `subprocess_reaper`."""


RANDOM_BITS = 60


def make_tag() -> int:
    return 1 << RANDOM_BITS | secrets.randbits(RANDOM_BITS - 1) << 1


def is_tag(value: int) -> bool:
    return value >> RANDOM_BITS == 1


def adopt_tag() -> None:
    """Give this process the tag in its environment, or none."""
    with suppress(OSError, ValueError, OverflowError):
        _, hard = resource.getrlimit(RLIMIT_LOCKS)
        resource.setrlimit(RLIMIT_LOCKS, (int(os.environ.get(TAG_VARIABLE, hard)), hard))


def drop_tag() -> None:
    """Take this process out of the member that started it, so that it outlives that member."""
    os.environ.pop(TAG_VARIABLE, None)
    adopt_tag()


def mark_supervisor(pid: int) -> None:
    """Mark a supervisor that has started its command, if this process belongs to a member."""
    with suppress(OSError, ValueError, KeyError):
        _, hard = resource.getrlimit(RLIMIT_LOCKS)
        resource.prlimit(pid, RLIMIT_LOCKS, (int(os.environ[TAG_VARIABLE]) | SUPERVISOR_BIT, hard))


def read_tag(pid: int) -> int:
    """Return a process's tag. That of an untagged, ended or another user's process equals no member's."""
    try:
        return resource.prlimit(pid, RLIMIT_LOCKS)[0]
    except OSError:
        return 0
