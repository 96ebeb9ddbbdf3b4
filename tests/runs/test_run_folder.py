"""The layout of a run folder."""

from __future__ import annotations

from pathlib import Path

import pytest

from ripieno.cluster.worker_connections.grpc_settings import FRAMES_FILE, SOCKET_FILE
from ripieno.orchestrator.engine.storage.run_folder import get_shared_memory_path

pytestmark = pytest.mark.integration


SOCKET_BYTES = 107
"""The longest name that Linux gives a unix socket."""


def test_socket_paths_fit_for_any_run_name_length() -> None:
    memory = get_shared_memory_path(Path("runs") / f"{'r' * 100}.10-federate")
    for socket in (FRAMES_FILE, SOCKET_FILE, f"{SOCKET_FILE}-999999999"):  # the last stands for a site's connection
        assert len(bytes(memory / socket)) <= SOCKET_BYTES


def test_runs_with_a_common_name_prefix_share_no_memory() -> None:
    runs = [f"{'r' * 99}{end}{stage}" for end in "ab" for stage in ("", ".1-train", ".2-federate")]
    assert len({get_shared_memory_path(Path("runs") / run) for run in runs}) == len(runs)
