"""A trial of each layer of confinement on this host, on files, a socket and a process that the trial has made."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from ripieno.cluster.confinement.landlock import restrict_self
from ripieno.cluster.confinement.rules import Confinement
from ripieno.cluster.confinement.sandbox import make_id, open_sandbox


class Layer(NamedTuple):
    """A thing that a confined process must not do, the statement that tries it, and the first Linux that stops it."""

    action: str
    statement: str
    linux: str = ""


LAYERS = (
    Layer("read others' files", "open('file')"),
    Layer("change others' files", "open('file', 'a')"),
    Layer("read others' variables", "open(f'/proc/{os.getppid()}/environ').read()"),
    Layer("truncate others' files", "os.truncate('file', 0)", "6.2"),
    Layer("signal others' processes", "os.kill(os.getppid(), 0)", "6.12"),
    Layer("connect to others' Unix sockets", "socket.socket(socket.AF_UNIX).connect('socket')", "7.1"),
)

NONE = "none, because "

PROGRAM = """
import os, socket, sys, tempfile
tempfile.TemporaryFile()
for number, statement in enumerate(sys.argv[1:]):
    try:
        exec(statement)
        print(number)
    except PermissionError:
        pass
"""


def list_open_layers() -> list[Layer]:
    """Return what a confined process can still do here. Raises OSError if none can be started."""
    with TemporaryDirectory() as name, socket.socket(socket.AF_UNIX) as server:
        folder = Path(name)
        (folder / "file").write_text("dummy")
        descriptor = os.open(folder, os.O_PATH)  # the folder's own path may be too long for a socket
        try:
            server.bind(f"/proc/self/fd/{descriptor}/socket")
        finally:
            os.close(descriptor)
        server.listen()
        with open_sandbox(Confinement(make_id(), str(folder / "homes" / "trial"), hidden=[name])) as sandbox:
            try:
                done = subprocess.run(
                    [sys.executable, "-S", "-c", PROGRAM, *(layer.statement for layer in LAYERS)],
                    cwd=folder,
                    env=sandbox.build_environment(),
                    preexec_fn=partial(restrict_self, sandbox.ruleset),
                    capture_output=True,
                    check=True,
                )
            except subprocess.SubprocessError as error:
                reason = bytes(getattr(error, "stderr", b"")).decode(errors="replace").strip().rpartition("\n")[2]
                raise OSError(f"a confined process does not start on it ({reason or 'its kernel refuses'})") from None
    return [LAYERS[int(number)] for number in done.stdout.split()]


def describe_layers() -> str:
    """Return what confinement prevents on this host, or why there is none."""
    if why := explain_unconfinable():
        return NONE + why
    missing = list_open_layers()
    text = f"a confined run cannot {', '.join(layer.action for layer in LAYERS if layer not in missing)}"
    return "; ".join([text, *(f"it can {layer.action} before Linux {layer.linux}" for layer in missing)])


def explain_unconfinable() -> str:
    """Return why this host cannot confine runs, as a clause, or ""."""
    try:
        missing = [layer.action for layer in list_open_layers() if not layer.linux]
    except OSError as error:
        return str(error)
    return f"a confined process on it can still {' and '.join(missing)}" if missing else ""
