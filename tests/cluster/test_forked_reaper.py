"""A function in a fork of a fork server is supervised like a program."""

import signal
from queue import SimpleQueue

import psutil
import pytest

from ripieno.cluster.forkserver import ForkServer
from ripieno.cluster.subprocess_supervision import SupervisedCommand

MODULE = """
import signal, subprocess, sys

def main():
    print(subprocess.Popen(["sleep", "100"], start_new_session=True).pid)
    if sys.argv[1] == "raise":
        raise ValueError("broken")
    if sys.argv[1] != "return":
        signal.pause()
"""
SERVER = ForkServer.new()


@pytest.mark.parametrize(
    ("ending", "code"), [("return", 0), ("raise", 1), ("terminate", -signal.SIGTERM), ("kill", -signal.SIGKILL)]
)
def test_its_end_is_reported_and_no_descendant_survives(tmp_path, monkeypatch, ending, code):
    (tmp_path / "forked.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    lines = {"stdout": SimpleQueue(), "stderr": SimpleQueue()}
    with SupervisedCommand(
        ["forked:main", ending], on_line=lambda stream, line: lines[stream].put(line), fork_server=SERVER
    ) as command:
        descendant = int(lines["stdout"].get(timeout=60))
        if code < 0:
            getattr(command, ending)()
        end = command.wait(60)
    assert end.code == code
    assert ("ValueError: broken" in end.tail) == (ending == "raise")
    assert not psutil.pid_exists(descendant)
