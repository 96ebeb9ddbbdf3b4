"""The rules for when a node is short of memory, and for which member ends then."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from math import isfinite
from typing import NamedTuple

from ripieno._shared.machine_size import MemoryLimit

MEASURED_SHARE = 0.08
"""Processes are measured only while the headroom is below this share of the memory."""

MARGIN_SHARE = 0.02
MARGIN_BYTES = 10**9
LARGE_MARGIN_SHARE = 0.0025
"""A node is short if its headroom is below both of the first two, or below the third."""

LOOKAHEAD_S = 0.5
FAST_MARGIN_SHARE = 0.05
"""A node is also short if its headroom is below this share, and would be used up within LOOKAHEAD_S."""

OWN_GROWTH_SHARE = 0.25
"""If the runs took less than this share of the memory that was taken last, other processes caused the shortage."""


class Threshold(NamedTuple):
    """The settings of Ray's memory monitor."""

    share: float = 0.95
    min_free_bytes: float = -1

    def find_ceiling_bytes(self, limit: MemoryLimit) -> int:
        """Return the usage at which Ray kills. Ray does not see a nested limit, so there the kernel does."""
        if limit.is_nested:
            return limit.total_bytes
        by_free = limit.total_bytes - self.min_free_bytes if self.min_free_bytes >= 0 else 0
        return int(max(self.share * limit.total_bytes, by_free))


def parse_threshold(system_config: Mapping[str, object], environment: Mapping[str, str]) -> Threshold | None:
    """Return Ray's threshold, or None if the operator lets the memory fill up: the monitor is off, or counts swap."""

    def get_text(name: str) -> str:
        return str(system_config.get(name, environment.get(f"RAY_{name}", ""))).lower()

    def get_number(name: str, default: float) -> float:
        with suppress(ValueError):
            if isfinite(number := float(get_text(name))):
                return number
        return default

    if get_number("memory_monitor_refresh_ms", 1) == 0 or get_text("count_swap_in_memory_monitor") in ("1", "true"):
        return None
    default = Threshold()
    return Threshold(
        get_number("memory_usage_threshold", default.share), get_number("min_memory_free_bytes", default.min_free_bytes)
    )


def find_margin_bytes(total_bytes: int, growth_bytes_per_s: float = 0.0) -> float:
    """Return the headroom below which a node is short."""
    steady_bytes = max(min(MARGIN_SHARE * total_bytes, MARGIN_BYTES), LARGE_MARGIN_SHARE * total_bytes)
    return max(steady_bytes, min(growth_bytes_per_s * LOOKAHEAD_S, FAST_MARGIN_SHARE * total_bytes))


class Usage(NamedTuple):
    """The memory of one member on one node. See `process_tags` for its tag and account."""

    tag: int
    account: str
    reserved_bytes: int
    used_bytes: int

    @property
    def excess_bytes(self) -> int:
        return self.used_bytes - self.reserved_bytes

    @property
    def run(self) -> str:
        return self.account.partition(".")[0]


def choose_victim(usages: Collection[Usage], needed_bytes: float) -> Usage | None:
    """Return the member with the largest excess, in the account that is furthest above its reservation.

    Return None if all accounts' excesses together are less than `needed_bytes`, which is positive. A search's
    aggregator has the run's own account, and may use what the accounts of its workers leave of their reservations.
    """
    excess = Counter[str]()
    for usage in usages:
        excess[usage.account] += usage.excess_bytes
    for account, unused_bytes in (-excess).items():
        run, _, worker = account.partition(".")
        if worker:
            excess[run] -= unused_bytes
    if (+excess).total() < needed_bytes:
        return None
    return max(usages, key=lambda usage: (excess[usage.account], usage.excess_bytes, usage.tag))


class Totals(NamedTuple):
    """The memory in use on a node, and the runs' part of it."""

    node_bytes: int
    runs_bytes: int


def is_foreign_growth(before: Totals, now: Totals, total_bytes: int) -> bool:
    """Return whether processes outside all runs have taken most of the memory since `before`."""
    growth_bytes = now.node_bytes - before.node_bytes
    if growth_bytes < find_margin_bytes(total_bytes):
        return False
    return now.runs_bytes - before.runs_bytes < OWN_GROWTH_SHARE * growth_bytes
