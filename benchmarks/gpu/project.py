"""A user's folder in which a case runs its commands, with one log and one time limit for all of them."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Self

import psutil

from benchmarks.gpu.session import CaseFailed, NoTimeLeft, Session
from ripieno.cluster.subprocess_supervision import CommandExit, SupervisedCommand

POLL_S = 0.01
OFFLINE = {
    "HF_HUB_OFFLINE": "1",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # Ray then listens on loopback
    "AWS_EC2_METADATA_DISABLED": "true",
}
OTHER_SERVERS = ("RAY_ADDRESS", "RAY_API_SERVER_ADDRESS", "RIPIENO_ACCESS", "RIPIENO_DATABASE", "MLFLOW_")
"""Prefixes of the variables that would send a case to the user's own cluster or MLflow."""


def require(condition: object, problem: str) -> None:
    if not condition:
        raise CaseFailed(problem)


def request_stop(command: SupervisedCommand) -> None:
    """Send SIGTERM to the command alone, as `kill` does. Its `terminate` would also reach a run's fork server."""
    with suppress(psutil.NoSuchProcess):
        for supervisor in psutil.Process(command.pid).children():
            # The supervisor also adopts the command's daemons, which are younger.
            for program in sorted(supervisor.children(), key=psutil.Process.create_time)[:1]:
                program.terminate()


class Project:
    """A copy of `programs`. Leaving the `with` block ends all its processes, and deletes it.

    Attributes:
        lines: The output of its commands so far.
    """

    def __init__(self, session: Session, name: str, limit_s: float) -> None:
        if time.monotonic() > session.last_s:
            raise NoTimeLeft("the benchmark's time was spent")
        self.session = session
        self.folder = session.scratch / name
        self.lines: list[str] = []
        self._began_s = time.monotonic()
        self.allow(limit_s)
        programs = Path(__file__).with_name("programs")
        shutil.copytree(programs, self.folder / "programs", ignore=shutil.ignore_patterns("__pycache__"))
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(OTHER_SERVERS)}
        self.environment = inherited | OFFLINE | {"PYTHONUNBUFFERED": "1", "PYTHONFAULTHANDLER": "1"}
        self.environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self.environment["XDG_STATE_HOME"] = str(session.scratch / ".state" / name)
        self._stack = ExitStack()
        self._stack.callback(shutil.rmtree, self.folder, ignore_errors=True)
        self._log = self._stack.enter_context((session.logs / f"{name}.log").open("w", buffering=1, encoding="utf-8"))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def allow(self, limit_s: float) -> None:
        """Reset the timeout."""
        self._last_s = time.monotonic() + limit_s

    def start(self, module: str, *words: str) -> SupervisedCommand:
        """Start `python -m MODULE WORDS`."""
        self._record("$", shlex.join([module, *words]))
        arguments = [sys.executable, "-m", module, *words]
        command = SupervisedCommand(arguments, env=self.environment, cwd=self.folder, on_line=self._record)
        return self._stack.enter_context(command)

    def wait(self, command: SupervisedCommand) -> CommandExit:
        while (end := command.wait(POLL_S)) is None:
            self._check_time()
        self._record("$", end.describe())
        return end

    def wait_until(self, condition: Callable[[], object], command: SupervisedCommand) -> None:
        """Wait for something that a running command does."""
        while not condition():
            if end := command.wait(POLL_S):
                raise self._describe_exit(end)
            self._check_time()

    def run(self, module: str, *words: str) -> None:
        if (end := self.wait(self.start(module, *words))).code:
            raise self._describe_exit(end)

    def write_spec(self, spec: Mapping[str, Any]) -> str:
        """Save a spec, and return its file's name."""
        (self.folder / "spec.json").write_text(json.dumps(spec))
        self._record("spec.json", json.dumps(spec))
        return "spec.json"

    def start_spec(self, spec: Mapping[str, Any]) -> SupervisedCommand:
        return self.start("ripieno", "run", self.write_spec(spec), "--name", "run")

    def run_spec(self, spec: Mapping[str, Any], expected: str = "done") -> dict[str, Any]:
        """Run a spec, and return the run's outcome."""
        end = self.wait(self.start_spec(spec))
        file = self.folder / "runs/run/outcome.json"
        if not file.exists():
            raise self._describe_exit(end)
        outcome: dict[str, Any] = json.loads(file.read_bytes())
        self._record(file.name, json.dumps(outcome))
        require(outcome["outcome"] == expected, f"the run's outcome is {outcome['outcome']}: {outcome['reason']}")
        require(bool(end.code) == (expected != "done"), f"the run is {expected}, but the command {end.describe()}")
        return outcome

    def read_result(self) -> dict[str, Any]:
        """Return the JSON that a program has last printed after the word RESULT."""
        texts = [line.partition("RESULT ")[2] for line in self.lines if "RESULT {" in line]
        require(texts, "the program printed no result")
        result: dict[str, Any] = json.loads(texts[-1])
        return result

    def _record(self, source: str, line: str) -> None:
        if source in ("stdout", "stderr"):
            self.lines.append(line)
        self._log.write(f"{time.monotonic() - self._began_s:6.1f} {source} {line}\n")

    def _describe_exit(self, end: CommandExit) -> CaseFailed:
        errors = [line for line in self.lines if re.search(r"(?i)error:|exception:", line)]
        cause = errors[-1] if errors else " ".join(self.lines[-4:])
        return CaseFailed(f"{self.folder.name} {end.describe()}: {cause}")

    def _check_time(self) -> None:
        if time.monotonic() > min(self._last_s, self.session.last_s):
            raise CaseFailed(f"{self.folder.name} reached its time limit after: {' '.join(self.lines[-2:])[-200:]}")
