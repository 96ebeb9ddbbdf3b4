"""Runs an operator's check command on a node.

A task on a node needs a Ray driver, which Ray terminates when the head dies. So a child process is that driver. It
reads the check from its arguments, and prints the result as JSON.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from concurrent.futures import Future
from contextlib import suppress
from importlib import import_module
from tempfile import TemporaryFile
from threading import Thread
from typing import NamedTuple

import msgspec

from ripieno.cluster.child_process_entry_points import make_python_command, make_pythonpath_env
from ripieno.cluster.text_sanitizing import MAX_REASON_CHARS, sanitize_text

NODE_VARIABLE = "RIPIENO_NODE"
MODULE = "ripieno.cluster.launchers.node_check"

START_S = 90.0
"""Time to join the cluster and to start a process on the node."""

TAIL_BYTES = 4096
NOT_RUNNABLE = (126, 127)  # the shell's exit codes


class CheckResult(NamedTuple):
    """Why a check failed, or why it had no result. Both are "" if it passed."""

    failure: str = ""
    problem: str = ""


class NodeCheck(NamedTuple):
    """A shell command that exits with 0 on a healthy node."""

    command: str
    timeout_s: float

    def start(self, address: str | None, name: str, node_id: str) -> Future[CheckResult]:
        """Start the check on a node of the cluster at `address`, or on this machine. The result is never an error."""
        result = Future[CheckResult]()

        def run() -> None:
            try:
                result.set_result(self.run_here(name) if address is None else self._run_on(address, name, node_id))
            except Exception as error:
                result.set_result(CheckResult(problem=f"the check could not be started: {_shorten(str(error))}"))

        Thread(target=run, name="node check", daemon=True).start()
        return result

    def run_here(self, name: str) -> CheckResult:
        """Run the check on this machine, where it sees all GPUs. Raises OSError."""
        environment = {**os.environ, NODE_VARIABLE: name}
        if not environment.get("CUDA_VISIBLE_DEVICES"):  # Ray may hide the GPUs from a task that reserves none
            environment.pop("CUDA_VISIBLE_DEVICES", None)
        with TemporaryFile() as output:
            process = subprocess.Popen(
                ["sh", "-c", self.command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=environment,
                start_new_session=True,
            )
            try:
                code = process.wait(self.timeout_s)
            except subprocess.TimeoutExpired:
                with suppress(ProcessLookupError, subprocess.TimeoutExpired):  # a hung driver can outlast SIGKILL
                    os.killpg(process.pid, signal.SIGKILL)
                    process.wait(5)
                return CheckResult(problem=f"the check did not end within {self.timeout_s:g} s and was killed")
            output.seek(max(0, output.seek(0, os.SEEK_END) - TAIL_BYTES))
            last_line = _shorten(output.read().decode(errors="replace"))
        if code in NOT_RUNNABLE:
            return CheckResult(problem=f"the check could not be started: {last_line}")
        return CheckResult(f"the check exited with {code}: {last_line or 'no output'}" if code else "")

    def _run_on(self, address: str, name: str, node_id: str) -> CheckResult:
        command = make_python_command(MODULE, address, name, node_id, msgspec.json.encode(self).decode())
        try:
            ended = subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                env={**os.environ, **make_pythonpath_env()},
                timeout=START_S + self.timeout_s,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise OSError("the node did not answer") from None
        if not ended.stdout:
            raise OSError(ended.stderr.decode(errors="replace"))
        return msgspec.json.decode(ended.stdout, type=CheckResult)


def _shorten(text: str) -> str:
    return sanitize_text(text.strip().rpartition("\n")[2], MAX_REASON_CHARS)


def main() -> None:
    """Run the child process."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    from ripieno.cluster.launchers.ray_connection import connect_to_ray

    address, name, node_id, encoded = sys.argv[1:]
    check = msgspec.json.decode(encoded, type=NodeCheck)
    on_node = NodeAffinitySchedulingStrategy(node_id, soft=False)
    with os.fdopen(os.dup(1), "wb") as output:
        os.dup2(2, 1)
        with connect_to_ray(address):
            task = ray.remote(num_cpus=0, max_retries=0, scheduling_strategy=on_node)(lambda: check.run_here(name))
            output.write(msgspec.json.encode(ray.get(task.remote())))


if __name__ == "__main__":
    import_module(MODULE).main()  # a node cannot unpickle the classes of `__main__`
