"""The contract suite of `ripieno.testing`, for every registered aggregation rule."""

import pytest

from ripieno.testing.test_rules import *  # noqa: F403

pytestmark = pytest.mark.slow
