"""Reading and setting the GPUs that a process sees, with NVIDIA's or AMD's variables."""

import os
from collections.abc import Iterable
from pathlib import Path

from ripieno.cluster.runtime_environment import ENGINE_VARIABLE

CUDA_VARIABLE = "CUDA_VISIBLE_DEVICES"
HIP_VARIABLE = "HIP_VISIBLE_DEVICES"
ROCR_VARIABLE = "ROCR_VISIBLE_DEVICES"
"""It selects the AMD GPUs that the other two variables number from 0, so Ripieno never changes it."""

NO_GPUS = {CUDA_VARIABLE: "", HIP_VARIABLE: ""}
"""The variables that hide all GPUs on any node. Ray leaves them visible to a process that reserved none."""

NVIDIA_DRIVER = Path("/dev/nvidiactl")


def read_visible_gpus() -> list[str] | None:
    """Return the IDs of the GPUs that this process is limited to, or None if no variable limits it."""
    for name in _list_variables():
        if name in os.environ:
            return [gpu.strip() for gpu in os.environ[name].split(",") if gpu.strip()]
    if _uses_amd_variables():
        return [str(index) for index, gpu in enumerate(os.environ[ROCR_VARIABLE].split(",")) if gpu]
    return None


def make_gpu_variables(gpus: Iterable[str]) -> dict[str, str]:
    """Return the variables that limit a process on this node to the GPUs with these IDs."""
    return dict.fromkeys(_list_variables(), ",".join(gpus))


def _list_variables() -> tuple[str, ...]:
    """Return the variables that select GPUs here. As in PyTorch, the first one that is set applies."""
    return (HIP_VARIABLE, CUDA_VARIABLE) if _uses_amd_variables() else (CUDA_VARIABLE,)


def _uses_amd_variables() -> bool:
    """Return whether one of AMD's variables applies. Slurm also sets them for NVIDIA's GPUs, where they do not."""
    return (HIP_VARIABLE in os.environ or ROCR_VARIABLE in os.environ) and not NVIDIA_DRIVER.exists()


def hides_unreserved_gpus() -> bool:
    """Return whether this process is the engine of a submitted run, which shares its nodes with other runs."""
    return ENGINE_VARIABLE in os.environ


def hide_gpus_from_engine() -> None:
    """In a submitted run's engine, hide all GPUs from the callbacks and the dry run. Workers get theirs from Ray."""
    if hides_unreserved_gpus():
        os.environ.update(make_gpu_variables([]))
