"""A rank outlasts a scheduler's SIGTERM, but not its node's, and can still end its own child processes."""

import os
import signal
import time
from multiprocessing import get_context
from pathlib import Path

import psutil
import pytest

from ripieno.cluster.subprocess_reaper import SCHEDULER_VARIABLE
from ripieno.orchestrator.scripts.checkpointing.sigterm_deferral import SigtermDeferral
from tests.support.forked_command import Command
from tests.support.remote_worker import wait_until

pytestmark = pytest.mark.integration


def answer():
    """Stand for a worker that still runs after the signal."""
    Path("ready").touch()
    wait_until(Path("signaled").exists)
    time.sleep(0.1)
    Path("answered").touch()
    time.sleep(600)


def run(script):
    if script == "handler":
        signal.signal(signal.SIGTERM, lambda *_: os._exit(3))
    deferral = SigtermDeferral(Path("terminating").exists)
    deferral.begin()
    worker = get_context("fork").Process(target=answer)
    worker.start()
    Path("worker").write_text(str(worker.pid))
    wait_until(Path("answered").exists)
    worker.terminate()
    worker.join()
    Path("ended").write_text(str(worker.exitcode))
    while True:
        time.sleep(0.01)


@pytest.mark.parametrize(("script", "code"), [("plain", -signal.SIGTERM), ("handler", 3)])
def test_only_the_schedulers_signal_is_deferred(tmp_path, script, code):
    variables = {SCHEDULER_VARIABLE: str(os.getpid())}
    with Command(f"{__name__}:run", script, output=tmp_path / "output", folder=tmp_path, environment=variables) as rank:
        wait_until(lambda: (tmp_path / "ready").exists() and read_number(tmp_path / "worker"))
        psutil.Process(read_number(tmp_path / "worker")).terminate()
        rank.send_signal(signal.SIGTERM)
        (tmp_path / "signaled").touch()
        wait_until(lambda: read_number(tmp_path / "ended"))
        assert read_number(tmp_path / "ended") == code
        assert rank.poll() is None
        (tmp_path / "terminating").touch()
        rank.send_signal(signal.SIGTERM)
        assert rank.wait(60) == code


def read_number(file):
    return int(file.read_text() or 0) if file.exists() else 0
