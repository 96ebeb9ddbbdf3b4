"""Ray's environment variables for this process. Ray reads them once and keeps its first token."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import ray
from ray._raylet import AuthenticationTokenLoader


@contextmanager
def ray_environment(**variables: str) -> Iterator[None]:
    """Set Ray's environment variables inside the context, and restore them afterwards."""
    with pytest.MonkeyPatch.context() as environment:
        for name, value in variables.items():
            environment.setenv(name, value)
        _is_read_again()
        yield
    _is_read_again()


def _is_read_again() -> None:
    ray._config.initialize("")
    AuthenticationTokenLoader.instance().reset_cache()
