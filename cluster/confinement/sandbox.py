"""A confined run's place on one host: its HOME, its temporary folder, its variables and its rules."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
import time
from base64 import urlsafe_b64encode
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from tempfile import gettempdir

from ripieno._shared.state_home import find_state_home
from ripieno.cluster.confinement.landlock import READ, make_ruleset
from ripieno.cluster.confinement.rules import Confinement, is_granted
from ripieno.cluster.confinement.variables import select_variables
from ripieno.cluster.gpu_visibility import CUDA_VARIABLE
from ripieno.cluster.runtime_environment import CONFINED_VARIABLE
from ripieno.cluster.shared_memory_cleanup import lock_folder, reap_folder

PREFIX = "rip-"
"""With an ID and in /tmp, it makes the longest path that leaves room for Ray's sockets."""

NEW_S = 60.0
"""Age below which another run's folder may not be locked yet."""

NVIDIA_MODULE, UNIFIED_MEMORY_DEVICE = Path("/proc/driver/nvidia"), Path("/dev/nvidia-uvm")
INITIALIZE_CUDA, INITIALIZE_CUDA_S = "import ctypes; ctypes.CDLL('libcuda.so.1').cuInit(0)", 60.0


def make_id(key: str = "") -> str:
    """Return the ID of a temporary folder: a new one, or that of all runs with this key."""
    return urlsafe_b64encode(sha256(key.encode()).digest() if key else secrets.token_bytes()).decode()[:7]


@dataclass(frozen=True, slots=True)
class Sandbox:
    """See `open_sandbox`.

    Attributes:
        sockets: A temporary folder with a short path.
        temporary: The same, or one in this host's TMPDIR.
        ruleset: For `restrict_self`.
        python_path: Those entries of `sys.path` that the run can read.
    """

    confinement: Confinement
    sockets: Path
    temporary: Path
    home: Path
    ruleset: int
    python_path: Sequence[str]

    def build_environment(self) -> dict[str, str]:
        """Return this process's variables as the run gets them."""
        # These libraries expand "~" when they are imported, which the clean fork server did under its own HOME.
        defaults = {"TRITON_HOME": str(self.home), "MLFLOW_ENV_ROOT": str(self.home / ".mlflow" / "envs")}
        return (
            defaults
            | select_variables(os.environ, self.confinement.variables)
            | {
                "HOME": str(self.home),
                "TMPDIR": str(self.temporary),
                "RAY_TMPDIR": str(self.sockets),
                "PYTHONPATH": os.pathsep.join(self.python_path),
                CONFINED_VARIABLE: str(self.temporary),
            }
        )


@contextmanager
def open_sandbox(confinement: Confinement) -> Iterator[Sandbox]:
    """Make a run's folders, or join those that it has on this host. The last process that leaves removes them.

    Raises:
        OSError: A folder cannot be made, or this host cannot confine.
    """
    name = f"{PREFIX}{confinement.id}"
    sockets, temporary = Path("/tmp", name), Path(gettempdir(), name)
    home = _make_home(Path(confinement.home))
    with ExitStack() as stack:
        for folder in {sockets, temporary}:
            stack.enter_context(_hold_folder(folder))
        _create_gpu_devices()
        grants = confinement.list_grants([sockets, temporary, home])
        ruleset = stack.enter_context(make_ruleset(grants))
        python_path = [folder for folder in sys.path if folder and is_granted(Path(folder), grants, READ)]
        yield Sandbox(confinement, sockets, temporary, home, ruleset, python_path)


def _create_gpu_devices() -> None:
    """Have CUDA create its device files, as it does at its first use after a boot.

    A rule needs a file that exists, and a confined process cannot run the driver's setuid helper, which makes them.
    """
    if not NVIDIA_MODULE.exists() or UNIFIED_MEMORY_DEVICE.exists():
        return
    variables = {name: value for name, value in os.environ.items() if name != CUDA_VARIABLE}
    with suppress(subprocess.TimeoutExpired):  # the run then reports what is wrong with its GPU
        command = [sys.executable, "-I", "-c", INITIALIZE_CUDA]  # in a process that forks nothing afterwards
        subprocess.run(command, env=variables, capture_output=True, timeout=INITIALIZE_CUDA_S, check=False)


def _make_home(home: Path) -> Path:
    if not os.access(home.parents[1], os.W_OK):
        home = find_state_home() / home.parent.name / home.name
    home.mkdir(mode=0o700, parents=True, exist_ok=True)
    with suppress(OSError), (home / "ray_bootstrap_config.yaml").open("x") as file:
        file.write("provider: {type: local}\n")  # or a run's own Ray asks the clouds' metadata services where it is
    return home


@contextmanager
def _hold_folder(folder: Path) -> Iterator[None]:
    for other in folder.parent.glob(f"{PREFIX}???????"):
        with suppress(OSError):
            if other.stat().st_mtime < time.time() - NEW_S:
                reap_folder(other)
    lock = lock_folder(folder)
    try:
        yield
    finally:
        os.close(lock)
        with suppress(OSError):  # the next run on this host tries again
            reap_folder(folder)
