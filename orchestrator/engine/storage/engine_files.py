"""The folder in which a controller and a run's engine exchange files. A confined run has one to itself."""

from __future__ import annotations

from pathlib import Path

CONFINED = "confined"


def get_own_folder(controller: Path, run: str) -> Path:
    """Return the folder of a run that is confined. It exists from then on, until the run starts unconfined."""
    return controller / CONFINED / run


def locate_engine_files(controller: Path, run: str) -> Path:
    own = get_own_folder(controller, run)
    return own if own.is_dir() else controller / "engines"


def find_controller_folder(access_file: Path) -> Path:
    """Return the controller's folder, given the access file of one of its engines."""
    return access_file.parents[2] if access_file.parents[1].name == CONFINED else access_file.parent
