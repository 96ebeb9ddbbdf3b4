"""Processes that have the stand-in device. They are forked from a fork server of their own."""

from __future__ import annotations

import json
import os
import socket
import sys
from collections.abc import Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from torch.utils import backend_registration

from tests.support.standin.device_state import CPU_RNG, MEMORY_BYTES, MODEL_NAME

if TYPE_CHECKING:
    from ripieno.cluster.forkserver import ForkServer
    from tests.support.forked_command import Command

PATHS = [str(Path(__file__).with_name("site")), str(Path(__file__).parents[3])]
"""With these on its path, a process registers the device when it imports torch."""


def make_environment(
    gpus: int = 2, *, cpu_rng: bool = False, memory_bytes: int = 0, model_name: str = ""
) -> dict[str, str]:
    """Return the environment variables of a machine with stand-in GPUs.

    Args:
        gpus: Number of GPUs that Ray finds.
        cpu_rng: Draw from the CPU's generator, so that dropout gives the CPU's values. CUDA does not.
        memory_bytes: Memory per process, beyond which allocations raise `torch.OutOfMemoryError`.
        model_name: The result of `get_device_name`.
    """
    if not hasattr(backend_registration, "_setup_privateuseone_for_python_backend"):
        import pytest

        pytest.skip("the stand-in GPU needs a newer torch")
    options = {CPU_RNG: int(cpu_rng), MEMORY_BYTES: memory_bytes, MODEL_NAME: model_name}
    return {
        "USE_HUB_KERNELS": "NO",  # transformers would look for some, and reject the device type
        "PYTHONPATH": os.pathsep.join(filter(None, [*PATHS, os.environ.get("PYTHONPATH")])),
        "RAY_OVERRIDE_RESOURCES": json.dumps({"GPU": gpus}),
        **{name: str(value) for name, value in options.items() if value},
    }


@cache
def _hold_fork_server() -> tuple[ForkServer, socket.socket]:
    from tests.support.fork_server import describe_fork_server

    plain = describe_fork_server()
    server = replace(plain, name=f"{plain.name}-standin")
    return server, server.acquire()


def start_process(entry: str, argument: str, output: Path, folder: Path, environment: Mapping[str, str]) -> Command:
    """Start `module:function` in a process that has the device."""
    from tests.support.forked_command import Command

    with patch.object(sys, "path", [*sys.path, *PATHS]):  # inherited by the fork server and by the child
        server, _ = _hold_fork_server()
        return Command(entry, argument, output=output, folder=folder, environment=environment, fork_server=server)


def start_ripieno(*words: str, output: Path, folder: Path, env: Mapping[str, str] = {}, **options: Any) -> Command:
    """Start `ripieno WORDS` in `folder`. `env` adds variables, and `options` are those of `make_environment`."""
    from ripieno.orchestrator.controller.engine_processes import ENTRY

    return start_process(ENTRY, json.dumps(words), output, folder, {**make_environment(**options), **env})


def run_ripieno(*words: str, folder: Path, **options: Any) -> tuple[int, str]:
    """Run `ripieno WORDS` as `start_ripieno` does, and return its exit status and output."""
    with (
        TemporaryDirectory() as scratch,
        start_ripieno(*words, output=Path(scratch, "output"), folder=folder, **options) as process,
    ):
        return process.wait(), process.read_output()
