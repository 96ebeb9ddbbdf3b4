"""The contract suite of `ripieno.testing`, for every registered searcher."""

from ripieno.testing.test_searchers import *  # noqa: F403
