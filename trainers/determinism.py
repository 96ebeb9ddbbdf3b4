"""Deterministic algorithms for this process, and a description of the machine that results depend on."""

from __future__ import annotations

import os
import platform
import sys
import warnings
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Literal, NamedTuple, TypeAlias, TypedDict

import torch
from torch.utils import deterministic

from ripieno.trainers.devices import get_device_name

Determinism: TypeAlias = Literal["auto", "strict", "warn", "off"]
"""All but "off" select deterministic algorithms. An operation that has none raises RuntimeError under "strict", warns
under "warn", and just runs under "auto". A spec's `auto` reaches a process as "off" if its run has GPUs."""

_TORCH_WARNING = r".*torch\.use_deterministic_algorithms\(True"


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
    warns: bool


_saved_settings: list[_Settings] = []
"""The settings from before `make_deterministic`; empty if it has not been called."""

_latest_mode: Determinism = "off"
"""Tells "auto" from "warn", which are one mode to torch."""


def make_deterministic(threads: int, mode: Determinism = "strict") -> None:
    """Set the intra-op thread count and the handling of nondeterministic operations.

    Call this before the first work item. It has no cost on the CPU, because torch's filling of uninitialized memory is
    turned off.

    Args:
        threads: Number of intra-op threads, at least 1.
        mode: See `Determinism`.
    """
    if not _saved_settings:
        filling = deterministic.fill_uninitialized_memory  # type: ignore[attr-defined]  # a module-level property
        _saved_settings.append(
            _Settings(torch.get_num_threads(), get_determinism(), filling, torch.backends.cudnn.benchmark, warns=True)
        )
    if mode in ("strict", "warn"):  # the variable restricts cuBLAS's kernels, also in child processes
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    _apply_settings(_Settings(threads, mode, fills_memory=False, benchmark=False, warns=mode == "warn"))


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
    warnings.filterwarnings("default" if settings.warns else "ignore", _TORCH_WARNING)


def get_determinism() -> Determinism:
    """Return the current handling of nondeterministic operations."""
    if not torch.are_deterministic_algorithms_enabled():
        return "off"
    if not torch.is_deterministic_algorithms_warn_only_enabled():
        return "strict"
    return "auto" if _latest_mode == "auto" else "warn"


def set_determinism(mode: Determinism) -> None:
    """Act like `torch.use_deterministic_algorithms`, without its 2 s import of torch's compiler.

    If the compiler is not imported yet, it gets the setting from an environment variable when it is.
    """
    global _latest_mode
    _latest_mode = mode
    warn_only = mode in ("auto", "warn")
    if "torch._inductor.config" in sys.modules or not hasattr(torch._C, "_set_deterministic_algorithms"):
        torch.use_deterministic_algorithms(mode != "off", warn_only=warn_only)
    else:
        os.environ["TORCHINDUCTOR_DETERMINISTIC"] = str(int(mode != "off"))
        torch._C._set_deterministic_algorithms(mode != "off", warn_only=warn_only)


@contextmanager
def use_determinism(mode: Determinism) -> Iterator[None]:
    """Apply a mode within the block."""
    before = get_determinism()
    set_determinism(mode)
    try:
        yield
    finally:
        set_determinism(before)


def prefer_deterministic_kernels() -> AbstractContextManager[None]:
    """Select deterministic algorithms within the block, and refuse no operation that the run allows.

    This is for code whose results are compared. A GPU's usual kernels add in an arbitrary order, so with 16 bits two
    equal passes can differ by more than the effect that a check looks for.
    """
    return use_determinism("warn") if get_determinism() == "off" else nullcontext()


def explain_nondeterminism(error: BaseException) -> str:
    """Return advice for an error about a nondeterministic operation, or "" for any other error."""
    name, found, _ = str(error).partition(" does not have a deterministic implementation")
    if not found:
        return ""
    return (
        f"{name} has no deterministic implementation on this device, which `deterministic: strict` and "
        "`train.audit_every` require. Remove those keys, or replace the operation"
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
