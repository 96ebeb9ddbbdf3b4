"""Entry points of processes that print."""

import ctypes
import logging
import os
import subprocess
import sys
import warnings

from ripieno.orchestrator.runtime.workers.output_capture import attach_to_run


def print_and_crash(_: str) -> None:
    attach_to_run()
    print("from print")
    print("from stderr", file=sys.stderr)
    logging.getLogger("mine").warning("from logging")
    warnings.warn("from warnings", stacklevel=1)
    ctypes.CDLL(None).puts(b"from C")
    subprocess.run(["sh", "-c", "echo from a child > /dev/stderr"], check=True)
    print("token", os.environ["TOKEN"])
    breakpoint()
    os.write(1, b"unfinished \xff")
    ctypes.string_at(0)


def flood(megabytes: str) -> None:
    print("first")
    for _ in range(int(megabytes) * 16):
        os.write(1, (b"x" * 1023 + b"\n") * 64)
    print("last")
