"""`ripieno controller --stop-engines`, as a container runs it: SIGTERM reaches the engines before everything ends."""

import json
import signal

import psutil
import pytest

from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Snapshot
from tests.support.forked_command import Command, start_command
from tests.support.remote_worker import wait_until

pytestmark = pytest.mark.e2e


SPEC = {
    "command": [
        "sh",
        "-c",
        "test -e stopped && exit; trap 'sleep 3; touch stopped' TERM; touch started; sleep 600 & wait",
    ],
    "schedule": {"retries": 0},
    "tracking": {"enabled": False},
}


@pytest.mark.soak
def test_engines_take_a_snapshot_and_the_next_controller_resumes_their_runs(tmp_path):
    def start_controller():
        words = json.dumps(["controller", "--local", "--stop-engines"])
        return Command("tests.support.preempting_controller:serve", words, output=tmp_path / "log", folder=tmp_path)

    (tmp_path / "job.json").write_text(json.dumps(SPEC))
    with start_controller() as controller:
        wait_until((tmp_path / "runs/controller/access.json").exists)
        with start_command(
            "submit", "job.json", "--name", "r", "--detach", output=tmp_path / "log", folder=tmp_path
        ) as submit:
            assert submit.wait(200) == 0, submit.read_output()
        wait_until((tmp_path / "started").exists, 200)
        queue = Queue(tmp_path / "runs", "")
        engine = psutil.Process(queue.get("r").pid)
        controller.send_signal(signal.SIGTERM)
        assert controller.wait(200) == 130, controller.read_output()
    assert (tmp_path / "stopped").exists()
    assert not engine.is_running() or engine.status() == psutil.STATUS_ZOMBIE
    assert isinstance(JournalReader(tmp_path / "runs/r/journal", "r").last(), Snapshot)
    with start_controller():
        wait_until(lambda: queue.get("r").status in ("done", "failed"), 200)
    assert (queue.get("r").status, queue.get("r").deaths) == ("done", 0)
