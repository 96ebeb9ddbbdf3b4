"""The virtual environment for Ray Train."""

from __future__ import annotations

from pathlib import Path

from benchmarks.baseline_environments import ensure_environment

REQUIREMENTS = ("ray[train]==2.61.0", "torch==2.13.0")


def ensure_ray_train_python() -> Path:
    """Return the environment's interpreter; see `ensure_environment`."""
    return ensure_environment("ray-train", *REQUIREMENTS) / "python"
