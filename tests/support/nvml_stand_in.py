"""A stand-in for NVIDIA's bindings, which need a GPU. It has two GPUs of 100 bytes.

The file `memory-N` in the folder of `tests.support.breakable_gpus` gives the bytes that each process uses on GPU N.
"""

import json
import os
from pathlib import Path
from types import SimpleNamespace


def _list_processes(gpu):
    file = Path(os.environ["BREAKABLE_GPUS"], f"memory-{gpu}")
    sizes = json.loads(file.read_text()) if file.exists() else {}
    return [SimpleNamespace(pid=int(pid), usedGpuMemory=size) for pid, size in sizes.items()]


def _read_memory(gpu):
    return SimpleNamespace(used=sum(process.usedGpuMemory for process in _list_processes(gpu)), total=100)


NVML = SimpleNamespace(
    NVMLError=OSError,
    nvmlInit=lambda: None,
    nvmlDeviceGetCount=lambda: 2,
    nvmlDeviceGetHandleByIndex=int,
    nvmlDeviceGetName=lambda gpu: "Stand-in GPU",
    nvmlDeviceGetMemoryInfo=_read_memory,
    nvmlDeviceGetUtilizationRates=lambda gpu: SimpleNamespace(gpu=0),
    nvmlDeviceGetComputeRunningProcesses=_list_processes,
)


def install(folder):
    """Have every process with this folder on its path use the stand-in."""
    Path(folder, "pynvml.py").write_text(f"{Path(__file__).read_text()}\nglobals().update(vars(NVML))\n")
    Path(folder, "sitecustomize.py").write_text("import pynvml")


def fill_memory(folder, gpu, sizes):
    Path(folder, f"memory-{gpu}").write_text(json.dumps(sizes))
