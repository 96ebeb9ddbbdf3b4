"""The `flower` section: a Flower project as a run."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, ClassVar

from pydantic import Field, JsonValue

from ripieno.orchestrator.spec.shared_sections import VerbSection, Workers
from ripieno.trainers.tasks.flower.project_file import PROJECT_FILE

WORKER_TASK = "ripieno.flower:FlowerTask"
"""The task of the run's workers, which need one. Each runs the project's code in a child process."""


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
    workers: Workers = Field(
        default=1,
        description="number of workers, each of which runs one client at a time, or {min: …, max: …}. Without this "
        "key, it follows from the project's client-resources, and cores or GPUs in resources.per_worker are divided "
        "among the clients",
    )
    server_on_worker: bool = Field(
        default=False,
        description="run the ServerApp on one of the workers, where it can use the GPU. Losing that worker then "
        "repeats the finished rounds. It is the default if resources.per_worker is divided among the clients",
    )

    # A project has no Task, and goes on with any number of workers, so it rejects these keys of other verbs.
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
