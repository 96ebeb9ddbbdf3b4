"""The number of the format in which this release stores its runs."""

from typing import Final

FORMAT: Final = 9
"""Recorded as `format` in each stored spec. `orchestrator/records/migrations/` converts the earlier ones."""
