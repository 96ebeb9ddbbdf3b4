"""`ripieno doctor --cluster`: speed and fault tolerance of training on the user's own hardware."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import NamedTemporaryFile, TemporaryDirectory
from typing import Any

from ripieno.orchestrator.cli.doctor_command import Finding
from ripieno.orchestrator.cli.doctor_test_runs import run_ripieno
from ripieno.orchestrator.engine.journal.code_version import VERSION
from ripieno.orchestrator.runs.location.decision import find_command_cluster

WORKLOAD = "ripieno.orchestrator.cli.doctor_workload"
SCRIPTS = "ripieno.orchestrator.cli.doctor_scripts"
MARK = "measured:"
SAMPLES, BATCH_SIZE, STEPS, LEARNING_RATE, SLOWDOWN = 1 << 16, 8, 60, 0.001, 5.0
WORKER_CPUS = 0.5

TABLE_HEADER = "| Check | Result | Status |\n|---|---|---|"


class _CheckFailed(Exception):
    """A run has not given its result."""


def check_cluster(workers: int | None) -> Iterator[Finding]:
    """Yield each check's result. By default there is one worker per GPU, or two on CPUs."""
    from ripieno.cluster.launchers import CannotFit, ClusterError, ResourceRequest, check_fits

    try:
        gpus = int(check_fits(address := find_command_cluster(), [])["GPU"])
        workers, on_gpus = workers or max(gpus, 2), gpus > 1
        check_fits(address, [ResourceRequest(WORKER_CPUS, int(on_gpus))] * workers, may_grow=True)
        with TemporaryDirectory(prefix="ripieno-doctor-", ignore_cleanup_errors=True) as folder:
            yield from _ClusterRuns(Path(folder), workers, on_gpus=on_gpus).check()
    except CannotFit as error:
        found = f"{workers} workers need {error.needed}, but {error.available}"
        yield Finding("cluster", found, "Set a smaller --workers, or add nodes.")
    except (ClusterError, OSError) as error:
        yield Finding("cluster", str(error), "Run `ripieno doctor` without --cluster first.")


def format_table_row(finding: Finding) -> str:
    """Format a finding as a row of a Markdown table."""
    cells = finding.what, finding.found, f"FAILED. {finding.advice}" if finding.advice else "ok"
    return "| " + " | ".join(cell.replace("|", "\\|").replace("\n", "<br>") for cell in cells) + " |"


class _ClusterRuns:
    def __init__(self, folder: Path, workers: int, *, on_gpus: bool) -> None:
        self._folder, self._workers, self._on_gpus = folder, workers, on_gpus
        self._ddp: Mapping[str, Any] = {}
        self._output = ""  # of the latest command and its workers

    def check(self) -> Iterator[Finding]:
        checks = {
            "cluster": self._measure_ddp,
            "all-reduce": lambda: f"{float(self._ddp['bus_bytes_per_s']) / 1e9:.3g} GB/s bus bandwidth",
            "step time": lambda: self._compare(self._train("equal", STEPS), "step_s"),
            "straggler": self._check_straggler,
            "killed worker": self._check_kill,
            "replay": self._check_replay,
            "balance": self._check_balance,
            "BackupWorkers": self._check_backup_workers,
            "killed rank": self._check_killed_rank,
        }
        hint = " For NCCL's messages, repeat with NCCL_DEBUG=INFO." if self._on_gpus else ""
        for what, check in checks.items():
            try:
                yield Finding(what, check())
            except _CheckFailed as failed:
                yield Finding(what, str(failed), f"The run's output is in {self._save_output()}.{hint}")
                if not self._ddp:  # plain PyTorch fails too
                    return

    def _save_output(self) -> str:
        """Return a file that outlives the test runs' folder."""
        with NamedTemporaryFile(prefix="ripieno-doctor-", suffix=".log", delete=False) as file:
            file.write(self._output.encode(errors="replace"))
        return file.name

    def _measure_ddp(self) -> str:
        command = {"args": ["python", "-m", WORKLOAD, "gpu" if self._on_gpus else "cpu"], "workers": self._workers}
        self._ddp = ddp = self._start("ddp", {"command": command}, "straggler_s")
        versions = f"Ripieno {VERSION}, torch {ddp['torch']}, {ddp['backend']}"
        return f"{self._workers} × {ddp['device']}, hosts: {ddp['hosts']}, {versions}"

    def _compare(self, ours: Mapping[str, Any], baseline: str) -> str:
        return f"{1e3 * float(ours['step_s']):.0f} ms per step (DDP: {1e3 * float(self._ddp[baseline]):.0f} ms)"

    def _check_straggler(self) -> str:
        found = self._train("slow", STEPS, slows=True)
        text = f"{self._compare(found, 'straggler_s')} with one worker {SLOWDOWN:g}× slower"
        if not any(worker["late"] for worker in found["workers"] if worker["worker"] == "worker-1"):
            raise _CheckFailed(f"{text}, which was never skipped")
        return text

    def _check_kill(self) -> str:
        faults = self._train("killed", STEPS // 4, kills=True)["faults"]
        if (faults["left"], len(faults["worker_s"])) != (1, 1):
            raise _CheckFailed(f"1 worker was killed, but {faults['left']} left and {faults['replaced']} came back")
        return f"the others survived, and its replacement trained after {faults['worker_s'][0]:.1f} s"

    def _check_replay(self) -> str:
        found = self._run("replay", "killed")
        if not found["weights_sha256"] or found["weights_sha256"] != found["journalled_sha256"]:
            raise _CheckFailed(found["unmade"] or "the weights differ")
        return "the run with the killed worker gives identical weights"

    def _check_balance(self) -> str:
        share = float(self._run_script("balance", "share")["share"])
        text = f"steps had their global batch; a rank {SLOWDOWN:g}× slower ran {share:.0%} of its batches"
        if share >= 1:
            raise _CheckFailed(f"{text}, so no work was moved")
        return text

    def _check_backup_workers(self) -> str:
        found = self._run_script("backups", "straggler_s", "skipped")
        slow = self._compare({"step_s": found["straggler_s"]}, "straggler_s")
        text = f"{self._compare(found, 'step_s')}; {slow} with one rank {SLOWDOWN:g}× slower"
        if not int(found["skipped"]):
            raise _CheckFailed(f"{text}, which was never skipped")
        return text

    def _check_killed_rank(self) -> str:
        replaced_s = float(self._run_script("kill", "replaced_s")["replaced_s"])
        if replaced_s < 0:
            raise _CheckFailed("1 rank was killed, but all ranks started again")
        return f"steps kept their global batch, and its replacement trained after {replaced_s:.1f} s"

    def _run_script(self, script: str, *expected: str) -> Mapping[str, Any]:
        size = "large" if self._ddp["backend"].startswith("nccl") else "small"
        arguments = ["python", "-m", SCRIPTS, script, "gpu" if self._on_gpus else "cpu", size]
        return self._start(script, {"command": {"args": arguments, "workers": self._workers}}, *expected)

    def _train(self, name: str, steps: int, *, slows: bool = False, kills: bool = False) -> Mapping[str, Any]:
        train = {
            "workers": self._workers,
            "min_workers": self._workers,
            "model": {"large": self._ddp["backend"].startswith("nccl"), "kills": kills},
            "batch_size": BATCH_SIZE,
            "epochs": (steps + 2) * self._workers * BATCH_SIZE / SAMPLES,
            "optimizer": {"name": "sgd", "lr": LEARNING_RATE},
            "exchange": "collective",
            "quorum": {"static": {"k": self._workers - 1}} if slows else "full",
        }
        inject = {"slow": {"worker": 1, "factor": SLOWDOWN}} if slows else {}
        spec = {"task": f"{WORKLOAD}:Workload", "train": train, "inject": inject}
        if kills:  # its replay must give the same bits; the timed runs have the kernels of DDP's
            spec["deterministic"] = "strict"
        return self._start(name, spec, "faults" if kills else "step_s")

    def _start(self, name: str, spec: Mapping[str, Any], *expected: str) -> Mapping[str, Any]:
        resources = {"per_worker": {"cpu": WORKER_CPUS, "gpu": int(self._on_gpus)}, "placement": "spread"}
        spec = {**spec, "resources": resources, "tracking": {"enabled": False}}
        (self._folder / "spec.json").write_text(json.dumps(spec))
        found = self._run("run", "spec.json", "--name", name)
        if missing := [key for key in expected if key not in found]:
            raise _CheckFailed(f"a test run finished without reporting {missing[0]}")
        return found

    def _run(self, *arguments: str) -> Mapping[str, Any]:
        """Return the command's last JSON object, and the workload's measurements."""
        lines: dict[str, list[str]] = {"stdout": [], "stderr": []}
        words = [*arguments, "--state", str(self._folder / "runs"), "--json"]
        problem = run_ripieno(words, self._folder, lambda stream, line: lines[stream].append(line))
        log = self._folder / "runs" / arguments[-1] / "output.log"
        printed = log.read_text(errors="replace") if log.exists() else ""
        self._output = "\n".join([printed, *lines["stdout"], *lines["stderr"]])
        text, found = "".join(lines["stdout"]), dict[str, Any]()  # a long line arrives in pieces
        with suppress(ValueError):
            found = json.loads(text[max(text.rfind('{"event"'), 0) :])
        if problem or not found:
            reason = [line for line in found.get("reason", "").splitlines() if not line.startswith((" ", "Traceback"))]
            raise _CheckFailed("\n".join(reason) or f"a test run {problem or 'printed no result'}")
        return found | dict(re.findall(rf"{MARK}(\w+)=(.*?);", printed))
