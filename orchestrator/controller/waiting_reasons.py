"""The reasons that users are shown for a run that waits."""

from __future__ import annotations

from ripieno.orchestrator.controller.node_pools import describe_pool
from ripieno.orchestrator.controller.run_queue import Entry

EXACT_POSITIONS = 100
"""Queue positions beyond this are not shown, or every start would rewrite the reason of every waiting run."""


def explain_wait(entry: Entry, part: str, capacity: int, free: int, quota: int | None, runs_ahead: int | None) -> str:
    """Explain why a run waits for a pool. `runs_ahead` counts the runs before it, or is None if it has been placed."""
    size = entry.size(entry.least)
    if size > capacity:
        return f"needs {size} {describe_pool(entry.kind)}, but the cluster currently has {capacity or 'none'}"
    if runs_ahead is not None and quota is not None and (size <= free or size > quota):
        return f"needs {size} {describe_pool(entry.kind)}, but the quota of {entry.account} is {quota} at a time"
    if runs_ahead is not None and runs_ahead > EXACT_POSITIONS:
        return f"more than {EXACT_POSITIONS} runs are ahead in the queue"
    needs = f"needs {size} of {capacity} {describe_pool(part)}, of which {free} {'is' if free == 1 else 'are'} free"
    if runs_ahead is None:
        return f"{needs}; waiting for other runs to release resources"
    runs = "1 run is" if runs_ahead == 1 else f"{runs_ahead:,} runs are"
    return f"{needs}; {f'{runs} ahead' if runs_ahead else 'next'} in the queue"
