"""The memory total counts child processes and shared memory."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from ripieno.orchestrator.runs.lifecycle.memory_monitor import MemoryMonitor

pytestmark = pytest.mark.integration


def test_child_processes_and_hard_linked_files_are_counted_once(tmp_path: Path) -> None:
    monitor = MemoryMonitor("none", tmp_path)
    before = monitor.measure()
    (tmp_path / "value").write_bytes(b"1" * 100_000_000)
    (tmp_path / "link").hardlink_to(tmp_path / "value")
    program = "held = b'1' * 200_000_000; print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        child.stdout.readline()
        during = monitor.measure()
        child.communicate(b"\n")
    for file in tmp_path.iterdir():
        file.unlink()
    # This process's share of mapped libraries changes whenever another test's process starts or ends.
    assert pytest.approx(300e6, abs=60e6) in (during - before, during - monitor.measure())
