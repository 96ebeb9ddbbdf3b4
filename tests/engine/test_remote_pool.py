"""The pool contract for RemotePool, on child processes over real streams."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from ripieno.orchestrator.engine.core.engine_interfaces import Pool
from tests.contract.test_pools import WORKERS, PoolContract
from tests.support.remote_pool import open_pool

pytestmark = pytest.mark.integration


NAMES = [f"worker-{number}" for number in range(WORKERS)]


class TestRemotePool(PoolContract):
    @pytest.fixture
    def make(self, tmp_path: Path) -> Callable[[], Pool]:
        return lambda: open_pool(tmp_path / "shared", NAMES)


class TestRemotePoolOfOtherHosts(PoolContract):
    """The same over TLS, with workers that share no memory with the engine."""

    @pytest.fixture
    def make(self, tmp_path: Path) -> Callable[[], Pool]:
        return lambda: open_pool(tmp_path / "shared", NAMES, share=False)
