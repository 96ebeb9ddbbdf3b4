"""Entry points of processes that print."""

import ctypes
import logging
import os
import subprocess
import sys
import time
import warnings
from contextlib import suppress
from pathlib import Path

import psutil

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


def print_when_told(argument: str) -> None:
    """Write the ID of the actor that reads the output into a file. Once that is gone, print, restore it and hang."""
    file, pipe = Path(argument), Path("/proc/self/fd/1").readlink()
    for process in psutil.process_iter(["name"]):
        for descriptor in Path(f"/proc/{process.pid}/fd").glob("*") if process.info["name"].startswith("ray::") else ():
            with suppress(OSError):
                if descriptor.readlink() == pipe:
                    pid = process.pid
    file.with_suffix(".new").write_text(str(pid))
    file.with_suffix(".new").rename(file)
    while file.exists():
        time.sleep(0.01)
    print("last")
    file.touch()
    time.sleep(600)
