"""`python -m tests.support.without_landlock ERRNO PROGRAM…` runs a program under a seccomp filter, as a container does.

Landlock's calls then fail with that error.
"""

import ctypes
import errno
import os
import struct
import sys

from ripieno.cluster.confinement.landlock import CREATE_RULESET, PR_SET_NO_NEW_PRIVS

PR_SET_SECCOMP, FILTER = 22, 2
LOAD_NUMBER, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
FAIL, ALLOW = 0x50000, 0x7FFF0000


def forbid_landlock(number=errno.EPERM):
    steps = [(LOAD_NUMBER, 0, 0, 0), (JUMP_IF_EQUAL, 0, 1, CREATE_RULESET), (RETURN, 0, 0, FAIL | number)]
    steps.append((RETURN, 0, 0, ALLOW))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    libc = ctypes.CDLL(None)
    assert libc.prctl(PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0))) == 0
    assert libc.prctl(PR_SET_SECCOMP, ctypes.c_ulong(FILTER), struct.pack("HP", 4, ctypes.addressof(code))) == 0


if __name__ == "__main__":
    forbid_landlock(getattr(errno, sys.argv[1]))
    os.execvp(sys.argv[2], sys.argv[2:])
