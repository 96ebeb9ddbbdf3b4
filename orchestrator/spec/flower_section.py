"""The `flower` section: a Flower project as a run."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, ClassVar

from pydantic import Field, JsonValue

from ripieno.orchestrator.spec.shared_sections import VerbSection
from ripieno.trainers.tasks.flower.project_file import PROJECT_FILE

WORKER_TASK = "ripieno.flower:FlowerTask"
"""The task of the run's worker, which needs one. The project itself runs in processes that the worker starts."""


class Flower(VerbSection):
    """A simulation of a Flower project, whose ServerApp drives the rounds."""

    project: str = Field(default=".", min_length=1, description="the folder with the project's pyproject.toml")
    clients: int | None = Field(
        default=None,
        ge=1,
        le=1_000_000,
        description="number of simulated clients. Default: num-supernodes of the default federation in "
        "pyproject.toml, or else 2, as in Flower",
    )
    run_config: dict[str, JsonValue] = Field(
        default={}, description="overrides of the project's run config, like those of `flwr run --run-config`"
    )

    # A project runs on one worker and has no Task, so it rejects these keys of other verbs.
    workers: ClassVar[int] = 1  # type: ignore[misc]
    min_workers: ClassVar[None] = None  # type: ignore[misc]
    model: ClassVar[dict[str, Any]] = {}  # type: ignore[misc]
    frozen: ClassVar[list[str]] = []  # type: ignore[misc]
    registered_as: ClassVar[None] = None  # type: ignore[misc]

    @property
    def independent(self) -> bool:
        return True  # the strategy, not the core, judges a failure


def is_project_folder(path: Path) -> bool:
    """Return whether a path that was given as a spec stands for a Flower project."""
    return os.path.isfile(path / PROJECT_FILE)  # noqa: PTH113  # does not raise for an invalid path


def build_project_spec(folder: Path) -> dict[str, Any]:
    """Return the spec of a project. Its path is relative, so that it also holds in an uploaded copy."""
    return {"flower": {"project": os.path.relpath(folder)}}
