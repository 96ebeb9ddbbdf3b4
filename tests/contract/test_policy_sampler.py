"""The searcher contract, for `asha` with the AutoHAS policy as its sampler."""

from __future__ import annotations

from functools import partial

import pytest

from ripieno.orchestrator.search.methods.searchers.asha_and_hyperband import Asha
from ripieno.testing.test_searchers import *  # noqa: F403


@pytest.fixture(scope="module")
def make() -> partial[Asha]:
    return partial(Asha, propose="autohas", startup=2)
