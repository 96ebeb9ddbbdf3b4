"""Ray's environment variables for this process. Ray reads them once and keeps its first token."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import ray
from ray._raylet import AuthenticationTokenLoader


@contextmanager
def ray_environment(**variables: str) -> Iterator[None]:
    """Set Ray's environment variables inside the context, and restore them afterwards."""
    with pytest.MonkeyPatch.context() as environment:
        for name, value in variables.items():
            environment.setenv(name, value)
        read_environment_again()
        yield
    read_environment_again()


def read_environment_again() -> None:
    ray._config.initialize("")
    AuthenticationTokenLoader.instance().reset_cache()


def make_ray_home(folder: Path) -> dict[str, str]:
    """Return the HOME of a head. Without this file there, Ray asks the clouds' metadata addresses where it runs."""
    (folder / "ray_bootstrap_config.yaml").write_text("provider: {type: local}")
    return {"HOME": str(folder)}
