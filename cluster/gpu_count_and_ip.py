"""GPUs and network address of this machine."""

import json
import os
import socket
import subprocess
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

from ripieno._shared.private_names import get_private
from ripieno.cluster.gpu_visibility import CUDA_VARIABLE, HIP_VARIABLE, ROCR_VARIABLE, read_visible_gpus

AMD_DRIVER = Path("/dev/kfd")


def count_local_gpus() -> int:
    """Count the installed GPUs that are visible to this process.

    As for Ray, a number in RAY_OVERRIDE_RESOURCES replaces that of the installed GPUs.
    """
    count = json.loads(os.environ.get("RAY_OVERRIDE_RESOURCES") or "{}").get("GPU")
    count = count_installed_gpus() if count is None else int(count)
    if (visible := read_visible_gpus()) is None:
        return count

    def is_valid(entry: str) -> bool:
        return int(entry) < count if entry.isdecimal() else entry.startswith(("GPU-", "MIG-"))

    # CUDA ignores everything from the first invalid entry on.
    return min(count, len(set(takewhile(is_valid, visible))))


def count_installed_gpus() -> int:
    """Count device files, because querying the driver takes seconds. WSL has one file for all GPUs."""
    if Path("/dev/dxg").exists():
        with suppress(OSError, subprocess.SubprocessError):
            listed = subprocess.run(["nvidia-smi", "-L"], capture_output=True, text=True, check=True, timeout=30)
            return sum(line.startswith("GPU ") for line in listed.stdout.splitlines())
    return len(list(Path("/dev").glob("nvidia[0-9]*"))) or _count_amd_gpus()


def _count_amd_gpus() -> int:
    """Ask Ray, because a machine has the driver's file also for graphics that ROCm cannot use."""
    if not AMD_DRIVER.exists():
        return 0
    import ray

    manager = get_private(ray, "_private.accelerators.AMDGPUAcceleratorManager")
    return int(manager.get_current_node_num_accelerators())


def explain_ignored_variable() -> str:
    """Return why a Ray that starts here would not keep to the selected AMD GPUs, or ""."""
    given = [name for name in (CUDA_VARIABLE, ROCR_VARIABLE) if os.environ.get(name)]
    if not given or HIP_VARIABLE in os.environ or not _count_amd_gpus():
        return ""
    name = given[0]
    return (
        f"{name} is {os.environ[name]}, but Ray selects AMD GPUs by {HIP_VARIABLE}. "
        f"Set {HIP_VARIABLE}={','.join(read_visible_gpus() or ())}, and leave {CUDA_VARIABLE} unset."
    )


def get_host_address() -> str:
    """Return the address of the default route's interface, or loopback if there is no network."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))  # a reserved address; no packet is sent
        except OSError:
            return "127.0.0.1"
        host: str = probe.getsockname()[0]
        return host
