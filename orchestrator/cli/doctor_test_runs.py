"""The test runs of `ripieno doctor`, which start as a user's runs do: through `ripieno run`, on Ray."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from ripieno.cluster.child_process_entry_points import make_python_command, make_pythonpath_env
from ripieno.cluster.subprocess_supervision import SupervisedCommand
from ripieno.orchestrator.cli.doctor_command import Finding

TIMEOUT_S = 900.0
"""Time limit of one run. An autoscaler may first have to start a node."""
GRACE_S, SHOWN_LINES = 10.0, 8

TRAINING = {
    "task": "ripieno.orchestrator.cli.templates.digits:MyTask",
    "train": {"workers": 2, "batch_size": 128, "epochs": 1},
    "resources": {"per_worker": {"cpu": 0.25}},
}
RUNS = {"training": ["train.json"], "command": ["--set", "tracking.enabled=false", "--", "true"]}


def check_runs() -> Iterator[Finding]:
    """Train a small model and run a command, each in a temporary folder. Stop at the first failure."""
    for what, arguments in RUNS.items():
        started_s = time.monotonic()
        try:
            with TemporaryDirectory(prefix="ripieno-doctor-", ignore_cleanup_errors=True) as folder:
                Path(folder, "train.json").write_text(json.dumps(TRAINING))
                problem = run_ripieno(["run", *arguments], Path(folder))
        except OSError as error:
            problem = f"could not start: {error}"
        if problem:
            yield Finding(what, f"a test run {problem}", "Fix this first: your own runs start in the same way.")
            return
        yield Finding(what, f"a test run finished in {time.monotonic() - started_s:.0f} s")


def run_ripieno(arguments: Sequence[str], folder: Path, on_line: Callable[[str, str], None] | None = None) -> str:
    """Return how the command failed, with its last lines of output, or "" if it finished."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MLFLOW_TRACKING_")}
    environment |= {**make_pythonpath_env(), "XDG_STATE_HOME": str(folder / "state")}
    words = make_python_command("ripieno", *arguments)
    with SupervisedCommand(words, env=environment, cwd=folder, grace_s=GRACE_S, on_line=on_line) as command:
        try:
            ended = command.wait(TIMEOUT_S)
        finally:
            command.terminate()
            stopped = command.wait()
    if ended is not None and ended.code == 0:
        return ""
    how = ended.describe() if ended else f"did not finish within {TIMEOUT_S:.0f} s"
    return "\n".join([f"{how}:", *(stopped.tail[-SHOWN_LINES:] if stopped else ())])
