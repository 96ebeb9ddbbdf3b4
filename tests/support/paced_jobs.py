"""Projects with the task of `paced_task`, and `ripieno` commands that run in them."""

import json
import shutil
from itertools import count
from pathlib import Path

from ripieno.orchestrator.engine.core.messages import EventBatch, Result
from ripieno.orchestrator.engine.journal.reader import JournalReader
from tests.support.forked_command import start_command
from tests.support.remote_worker import wait_until

PATIENCE_S = 280.0
SPEC = {"task": "paced:Paced", "tracking": {"enabled": False}, "resources": {"per_worker": {"cpu": 0.5}}}


class Machine:
    """A project folder with `spec.json`. Its runs are slow while the file `pace` exists."""

    def __init__(self, folder, environment, **spec):
        self.folder, self.pace, self._numbers = folder, folder / "pace", count()
        self.environment = {**environment, "PACE": str(self.pace)}
        folder.mkdir(exist_ok=True)
        shutil.copy(Path(__file__).with_name("paced_task.py"), folder / "paced.py")
        complete = {key: value for key, value in (SPEC | spec).items() if value is not None}
        (self.folder / "spec.json").write_text(json.dumps(complete))

    def start(self, *words):
        output = self.folder / f"{next(self._numbers)}.log"
        return start_command(*words, output=output, folder=self.folder, environment=self.environment)

    def run(self, *words, code=0):
        with self.start(*words) as job:
            return finish(job, code)

    def read_records(self, run="job"):
        return list(JournalReader(self.folder / "runs" / run / "journal").records())

    def count_results(self, run="job"):
        batches = (record for record in self.read_records(run) if isinstance(record, EventBatch))
        return sum(
            event.metrics.get("gradients", 1)
            for batch in batches
            for event in batch.events
            if isinstance(event, Result)
        )


def finish(job, code=0):
    """Wait for a command, check its exit code and return its output."""
    try:
        assert job.wait(PATIENCE_S) == code
    finally:
        print(output := job.read_output())
    assert "Traceback" not in output
    return output


def wait_for(job, condition, within_s=PATIENCE_S):
    """Wait for a condition that must come true while the command runs."""
    try:
        wait_until(lambda: job.poll() is not None or condition(), within_s)
        assert job.poll() is None
    except AssertionError:
        print(job.read_output())
        raise
