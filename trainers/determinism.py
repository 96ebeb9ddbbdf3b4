"""Deterministic algorithms for this process, and a description of the machine that results depend on."""

from __future__ import annotations

import os
import platform
import sys
from typing import Literal, NamedTuple, TypeAlias, TypedDict

import torch
from torch.utils import deterministic

from ripieno.trainers.devices import get_device_name

Determinism: TypeAlias = Literal["strict", "warn", "off"]


class Machine(TypedDict):
    """Everything besides the spec and the journal that affects bitwise results. JSON-serializable."""

    architecture: str
    cpu_capability: str
    device: str
    threads: int
    torch: str


class _Settings(NamedTuple):
    threads: int
    determinism: Determinism
    fills_memory: bool
    benchmark: bool


_saved_settings: list[_Settings] = []
"""The settings from before `make_deterministic`; empty if it has not been called."""


def make_deterministic(threads: int, mode: Determinism = "strict") -> None:
    """Set the intra-op thread count and the handling of nondeterministic operations.

    Call this before the first work item. It has no cost on the CPU, because torch's filling of uninitialized memory is
    turned off.

    Args:
        threads: Number of intra-op threads, at least 1.
        mode: "strict" raises RuntimeError on a nondeterministic operation, "warn" warns once, and "off" allows it.
    """
    if not _saved_settings:
        filling = deterministic.fill_uninitialized_memory  # type: ignore[attr-defined]  # a module-level property
        _saved_settings.append(
            _Settings(torch.get_num_threads(), get_determinism(), filling, torch.backends.cudnn.benchmark)
        )
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # cuBLAS reads it when it is first used
    _apply_settings(_Settings(threads, mode, False, False))


def forget_saved_determinism() -> None:
    """Make the current settings the ones that `restore_determinism` restores."""
    _saved_settings.clear()


def restore_determinism() -> None:
    """Undo `make_deterministic`, for a process that continues with other work."""
    if _saved_settings:
        _apply_settings(_saved_settings.pop())


def _apply_settings(settings: _Settings) -> None:
    torch.set_num_threads(settings.threads)
    set_determinism(settings.determinism)
    deterministic.fill_uninitialized_memory = settings.fills_memory  # type: ignore[attr-defined]
    torch.backends.cudnn.benchmark = settings.benchmark


def get_determinism() -> Determinism:
    """Return the current handling of nondeterministic operations."""
    if not torch.are_deterministic_algorithms_enabled():
        return "off"
    return "warn" if torch.is_deterministic_algorithms_warn_only_enabled() else "strict"


def set_determinism(mode: Determinism) -> None:
    """Act like `torch.use_deterministic_algorithms`, without its 2 s import of torch's compiler.

    If the compiler is not imported yet, it gets the setting from an environment variable when it is.
    """
    if "torch._inductor.config" in sys.modules or not hasattr(torch._C, "_set_deterministic_algorithms"):
        torch.use_deterministic_algorithms(mode != "off", warn_only=mode == "warn")
    else:
        os.environ["TORCHINDUCTOR_DETERMINISTIC"] = str(int(mode != "off"))
        torch._C._set_deterministic_algorithms(mode != "off", warn_only=mode == "warn")


def explain_nondeterminism(error: BaseException) -> str:
    """Return advice for an error about a nondeterministic operation, or "" for any other error."""
    name, found, _ = str(error).partition(" does not have a deterministic implementation")
    if not found:
        return ""
    return (
        f"{name} has no deterministic implementation on this device. Set `deterministic: warn` in the spec to allow "
        "it; `ripieno replay` then repeats the same steps, but may not give bit-identical weights"
    )


def machine(device: torch.device) -> Machine:
    """Describe the hardware and library settings of this process.

    Args:
        device: The device on which models run.
    Returns:
        A description. Equal descriptions give bit-identical results; others agree only up to rounding.
    """
    return {
        "architecture": platform.machine(),
        "cpu_capability": torch.backends.cpu.get_cpu_capability(),
        "device": get_device_name(device),
        "threads": torch.get_num_threads(),
        "torch": str(torch.__version__),
    }
