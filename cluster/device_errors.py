"""The classifier of GPU errors, for exceptions and for the output of a failed process."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Literal, TypeAlias

DeviceErrorKind: TypeAlias = Literal["hardware", "device", "user"]
"""The cause of an error: the GPU, either the GPU or the code, or the code."""

MAX_CAUSES = 20
MAX_SHUTDOWN_LINES = 40
"""Lines of unknown meaning that may follow a fatal traceback, such as an experiment tracker's summary."""

_HARDWARE = re.compile(
    r"uncorrectable (ECC|NVLink)|(ECC|NVLink)_?uncorrectable|double.bit ECC|NVLink error|fallen off the bus"
    r"|GPU is lost|GPU requires reset",
    re.IGNORECASE,
)
_DEVICE = re.compile(
    r"(CUDA|HIP) error: |Triton Error \[|CUDNN_STATUS_EXECUTION_FAILED|CUDA_ERROR_(ILLEGAL|LAUNCH_FAILED)"
    r"|an illegal memory access|unspecified launch failure"
)
_MEMORY = re.compile(r"out.of.memory|MemoryError|_ALLOC_FAILED", re.IGNORECASE)
_MISUSE = re.compile(
    r"device-side assert|invalid (device ordinal|(configuration )?argument)|no kernel image|too many resources"
    r"|_STATUS_(INVALID_VALUE|NOT_SUPPORTED)"
)

_RANK_PREFIX = re.compile(r"^(\[(rank|default)\d+\]: ?)+")
_OTHER_EXCEPTION = re.compile(r"(?!\S*(Runtime|Accelerator|Dist|CUDA|Cuda|NVML|Internal))[\w.]+Error: ")
_ANY_ERROR = re.compile(r"error|exception|fatal|failed|invalid|not found|no such|denied|killed", re.IGNORECASE)
_AFTERMATH = re.compile(
    # tracebacks of Python and C++
    r"^\s|^$|^Traceback |^frame #|^Exception raised from|^terminate called|Aborted"
    # advice of PyTorch and Hydra
    r"|^CUDA kernel errors might|^Search for `|CUDA_LAUNCH_BLOCKING|TORCH_USE_CUDA_DSA|HYDRA_FULL_ERROR"
    # warnings at exit, and the errors of ranks that lost the failed one
    r"|Warning: |Connection (closed|reset) by peer|remote process exited|^ncclRemoteError|^Last error:"
    # launchers' reports
    r"|torch[./]distributed[./]elastic|CalledProcessError|sigkill_handler|^[=-]+$|^\S+ FAILED$|^Failures:|^Root Cause"
    r"|^\[\d+\]:$"
)


def classify_device_error(message: str) -> DeviceErrorKind:
    """Classify the message of an error that is known to come from a GPU."""
    if _HARDWARE.search(message):
        return "hardware"
    if is_out_of_memory(message) or _MISUSE.search(message):
        return "user"
    return "device"


def may_be_device_fault(message: str) -> bool:
    """Return whether any error message reports a GPU error that another GPU might not have."""
    return _mentions_device_error(message) and classify_device_error(message) != "user"


def is_out_of_memory(text: str) -> bool:
    return _MEMORY.search(text) is not None


def find_device_error(error: BaseException | None) -> str:
    """Describe the exception, or the one among its causes, that came from a GPU. Return "" if there is none."""
    for _ in range(MAX_CAUSES):
        if error is None:
            break
        if isinstance(error, RuntimeError):
            name = type(error).__name__
            line = f"{name}: {error}".partition("\n")[0]  # the rest is advice on debugging
            if name == "AcceleratorError" or _mentions_device_error(line):
                return line
        error = error.__cause__ or error.__context__
    return ""


def find_device_error_in_output(output: Sequence[str]) -> str:
    """Return the line with the GPU error that ended a failed process, or "" if the process outlived it or had none."""
    lines = [_RANK_PREFIX.sub("", line).rstrip() for line in output]
    later_lines = 0
    for index, line in reversed(list(enumerate(lines))):
        is_abort = line.lstrip().startswith("what():")
        is_source_code = line.startswith(" ") and not is_abort
        if _mentions_device_error(line) and not is_source_code and not _OTHER_EXCEPTION.match(line):
            ends_traceback = index > 0 and lines[index - 1].startswith("  ")
            if is_abort or ends_traceback or not later_lines:
                return line.strip()
        if _AFTERMATH.search(line):
            continue
        later_lines += 1
        if _ANY_ERROR.search(line) or later_lines > MAX_SHUTDOWN_LINES:
            break
    return ""


def _mentions_device_error(line: str) -> bool:
    return bool(_HARDWARE.search(line) or _DEVICE.search(line))
