"""The import of a project's ServerApp or ClientApp, and the seeding of its process."""

from __future__ import annotations

import os
import random
import re
import sys
from importlib.metadata import version
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import numpy as np
import torch

from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.runtime.workers.work_item_execution import classify_error
from ripieno.trainers.errors import FlowerAppInvalid
from ripieno.trainers.tasks.flower.project_file import FlowerProject, read_project

FLOWER = re.compile(r"\bflwr\b(?!-)")


def enter_project(folder: str) -> FlowerProject:
    """Read a project, and have this process work in its folder and import from it. Raises FlowerAppInvalid."""
    project = read_project(Path(folder).resolve())
    project.require_apps()
    os.chdir(project.folder)
    sys.path.insert(0, str(project.folder))
    return project


def load_app(project: FlowerProject, component: str, kind: type) -> Any:
    """Import the "serverapp" or "clientapp". Raises WorkFailed or FlowerAppInvalid."""
    path = project.get_app(component)
    try:
        app = resolve_name(path)
    except (ImportError, AttributeError) as error:
        failure = classify_error(error)
        message = f"its {component} {path} cannot be imported: {failure.message}. {_suggest_fix(project, error)}"
        raise WorkFailed(failure._replace(message=message)) from error
    if not isinstance(app, kind):
        raise FlowerAppInvalid(f"the {component} {path}", f"is a {type(app).__name__}, but must be a {kind.__name__}")
    return app


def seed_process(seed: int) -> None:
    """Seed the global RNGs, on whichever device the project chooses."""
    random.seed(seed)
    np.random.seed(seed % 2**32)
    if torch.accelerator.current_accelerator() is None:
        torch.default_generator.manual_seed(seed)  # `torch.manual_seed` records a traceback for each kind of device
    else:
        torch.manual_seed(seed)


def _suggest_fix(project: FlowerProject, error: Exception) -> str:
    if not FLOWER.search(str(error)):
        return "Check that name, and install the project's dependencies"
    required = next(filter(FLOWER.match, project.values.get("project.dependencies", ())), "another Flower")
    return f"The project was written for {required}. Update it to the installed Flower {version('flwr')}"
