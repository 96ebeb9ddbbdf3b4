"""Validation and preflight checks of `flower`."""

from __future__ import annotations

from collections.abc import Iterator
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from packaging.version import Version

from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_value, reject
from ripieno.orchestrator.verbs.command.spec_validation import USED_KEYS
from ripieno.trainers.errors import FlowerAppInvalid
from ripieno.trainers.tasks.flower.project_file import FlowerProject, flatten_table, read_project

PROJECT: Keys = ("flower", "project")
RUN_CONFIG: Keys = ("flower", "run_config")
OLDEST_FLOWER = Version("1.42")
DEFAULT_CLIENTS = 2
SUPERNODES = "num-supernodes"


def validate_flower(spec: Spec) -> Iterator[Violation]:
    """Reject the keys that have no meaning for a Flower project, and values that a run config cannot hold."""
    assert spec.flower is not None
    default = Spec()
    for key in Spec.model_fields:
        if key not in USED_KEYS and getattr(spec, key) != getattr(default, key):
            yield reject((key,), "does not apply to a Flower project (`flower`). Remove the key.")
    for key, value in flatten_table(spec.flower.run_config):
        if not isinstance(value, int | float | str):
            yield reject((*RUN_CONFIG, key), f"is {format_value(value)}. Use a number, a string or a boolean.")


def check_flower(spec: Spec) -> Iterator[Violation]:
    """Check the project's pyproject.toml and the installed Flower. Runs none of the project's code."""
    assert spec.flower is not None
    try:
        project = read_project(Path(spec.flower.project))
        project.require_apps()
        if spec.flower.clients is None:
            count_clients(project)
    except FlowerAppInvalid as error:
        yield reject(PROJECT, f"is not a usable Flower project: {error}.")
        return
    try:
        project.build_run_config(spec.flower.run_config)
    except FlowerAppInvalid as error:
        yield reject(RUN_CONFIG, error.problem)
    if not spec.environment.image and (problem := _describe_installation()):
        yield reject(PROJECT, f"needs Flower {OLDEST_FLOWER} or later, but {problem}. Run: pip install -U flwr")


def count_clients(project: FlowerProject) -> int:
    """Return the project's own number of clients. Raises FlowerAppInvalid."""
    clients = project.federation.get(SUPERNODES, DEFAULT_CLIENTS)
    if not isinstance(clients, int) or clients < 1:
        raise FlowerAppInvalid(SUPERNODES, f"is {clients!r}, but must be a positive integer")
    return clients


def _describe_installation() -> str:
    try:
        installed = version("flwr")
    except PackageNotFoundError:
        return "it is not installed"
    return f"{installed} is installed" if Version(installed) < OLDEST_FLOWER else ""
