"""The virtual environment for Ray Train."""

from __future__ import annotations

from pathlib import Path

from benchmarks.baseline_environments import programs_of

REQUIREMENTS = ("ray[train]==2.60.0", "torch==2.13.0")


def python_of_peer() -> Path:
    """Return the environment's interpreter; see `programs_of`."""
    return programs_of("ray-train", *REQUIREMENTS) / "python"
