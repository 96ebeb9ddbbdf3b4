"""The program of the GPU probe, which `ripieno.cluster.gpu_probe` runs. Its last line of output says why it failed."""

from __future__ import annotations

import sys
import warnings

import torch

from ripieno.trainers.devices import find_accelerator

SIZE = 256


def find_driver_fault() -> str:
    """Start the driver, which creates no context on any GPU. Return why that failed, or ""."""
    with warnings.catch_warnings(record=True, action="always") as caught:  # torch gives the cause only in a warning
        if find_accelerator() is not None:
            return ""
    causes = [str(warning.message).partition("\n")[0] for warning in caught]
    return ": ".join(["PyTorch finds no GPU", *causes[-1:]])


def find_compute_fault(device: torch.device) -> str:
    """Multiply two matrices on a device. Return why that failed, or ""."""
    matrix = torch.randint(2, (SIZE, SIZE)).float()  # their product is exact in any precision
    try:
        copy = matrix.to(device)
        product = (copy @ copy).cpu()
    except RuntimeError as error:
        return str(error).partition("\n")[0]
    return "" if torch.equal(product, matrix @ matrix) else "a matrix product is wrong"


def find_fault(*, computes: bool) -> str:
    """Return the fault of the driver or, if it `computes`, of a visible GPU. Return "" if there is none."""
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None:  # a build for CPUs cannot tell
        return ""
    if (fault := find_driver_fault()) or not computes:
        return fault
    count = torch.get_device_module(accelerator).device_count()
    faults = (find_compute_fault(torch.device(accelerator.type, index)) for index in range(count))
    return next(filter(None, faults), "")


if __name__ == "__main__":
    sys.exit(find_fault(computes="--compute" in sys.argv) or 0)
