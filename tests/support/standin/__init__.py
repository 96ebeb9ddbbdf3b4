"""A stand-in for a GPU: the torch device `standin`, which computes the CPU's values under CUDA's rules.

It rejects mixed devices, CPU generators, `.numpy()`, use after a fork and, in strict mode, operations that CUDA cannot
run deterministically. Otherwise those round differently in each call, as do sums by index. An index error breaks it for
the rest of the process. It counts transfers, synchronizations and memory. As with cuDNN, a recurrent layer has no
backward pass in eval mode. Each process has one device. `streams` and `nccl` list the rules that they simulate.

A backend cannot be unregistered, so the pytest process never registers it. Importing this package is harmless.

- A test marked `standin` runs in a child process that has the device. Its parameters and fixtures must be picklable.
  `@pytest.mark.standin(cpu_rng=True)` passes options to `make_environment`.
- `run_ripieno` runs a command on a machine with stand-in GPUs, and `start_ripieno` starts one. Any test may call them.
- `python -m tests.support.standin COMMAND…` does the same for any program, from a shell.
"""

import torch  # noqa: F401  # first, because importing torch may import `backend`, which needs the modules below

from tests.support.standin.device_state import NAME, Usage, get_device, measure, state
from tests.support.standin.processes import make_environment, run_ripieno, start_ripieno

__all__ = ["NAME", "Usage", "get_device", "make_environment", "measure", "run_ripieno", "start_ripieno", "state"]
