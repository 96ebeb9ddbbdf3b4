"""The variable that makes a command's Python scripts adapt MLflow to their run; see `script_startup`."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from ripieno.run_logging import script_startup

FOLDER = str(Path(script_startup.__file__).parent)


def add_mlflow_startup(environment: Mapping[str, str], tracking: Mapping[str, str]) -> dict[str, str]:
    """Return a process's environment with the startup folder on PYTHONPATH, unless `tracking` is empty."""
    if not tracking:
        return dict(environment)
    folders = filter(None, (FOLDER, environment.get("PYTHONPATH")))
    return {**environment, "PYTHONPATH": os.pathsep.join(folders)}
