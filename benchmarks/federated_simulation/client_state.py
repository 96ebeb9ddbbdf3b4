"""Peak memory with 1,000 and with 10,000 clients that each keep 1 MB. Needs 20 GB of disk."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.federated_simulation.launch import FLOWER_APP, FLOWER_PROJECT, build_environment, write_project
from benchmarks.harness import Report

FEW = 1_000
MANY = 10_000


def measure_client_state(report: Report, cores: int) -> None:
    """Add a row for the whole project, and for a spec that names only its client."""
    for system in (FLOWER_PROJECT, FLOWER_APP):
        peak_mb = {clients: _measure_peak_mb(system, clients, cores) for clients in (FEW, MANY)}
        report.rows.append({"system": system, **{f"MB with {clients:,}": mb for clients, mb in peak_mb.items()}})


def _measure_peak_mb(system: str, clients: int, cores: int) -> float:
    """Return the peak in the run's summary, which covers all of its processes and its shared memory."""
    with tempfile.TemporaryDirectory(prefix="client-state-") as folder:
        if system == FLOWER_PROJECT:
            command = write_project(Path(folder), "stateful_app:server", "stateful_app:client", clients)
        else:
            command = _write_spec(Path(folder) / "spec.json", clients, cores)
        output = subprocess.check_output(command, cwd=folder, env=build_environment(system), text=True)
    outcome = json.loads(output.splitlines()[-1])
    if round(outcome["metrics"]["clients_state_bytes"]) != 1_000_000:
        raise SystemExit(f"{system} lost the clients' state")
    return float(outcome["total_memory_bytes"]) / 1e6


def _write_spec(file: Path, clients: int, cores: int) -> list[str]:
    model = {"initial_parameters": "stateful_app:build_arrays"}
    federate = {"workers": cores, "clients": clients, "rounds": 1, "model": model}
    file.write_text(json.dumps({"task": "stateful_app:client", "federate": federate, "tracking": {"enabled": False}}))
    return [sys.executable, "-m", "ripieno", "run", str(file), "--json"]
