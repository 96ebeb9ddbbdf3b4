"""The `environment` section: what a run adds to the environment of its processes."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from ripieno.orchestrator.spec.shared_sections import Section


class Environment(Section):
    """Variables, secrets and software for the engine, the workers and commands."""

    variables: dict[str, str | bool | Annotated[int, Field(ge=-(2**63), le=2**63)]] = Field(
        default={}, description="environment variables. They are recorded with the run, so do not put secrets here"
    )
    secrets: list[str] = Field(
        default=[],
        description="names of environment variables to copy from the shell that starts or submits the run. Their "
        "values are not recorded, and are hidden in logs",
    )
    packages: list[str] = Field(
        default=[],
        description="extra Python packages, as lines of a pip requirements file, such as timm==1.0.15, "
        "./dist/mine.whl or -r requirements.txt",
    )
    image: str | None = Field(
        default=None,
        min_length=1,
        description="container image in which Ray starts the workers, using Podman. The image must have the same "
        "versions of Python, Ray and Ripieno as the cluster. Default: no container",
    )
