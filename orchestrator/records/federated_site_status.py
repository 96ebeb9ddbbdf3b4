"""The status of each site in a cross-silo federation, read from the outcome log."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from ripieno.orchestrator.engine.core.messages import EventBatch, Joined, Left, Result
from ripieno.orchestrator.engine.storage.rejected_connection_log import read_rejections
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.records.run_status import Run
from ripieno.orchestrator.records.stored_outcomes import read_batches
from ripieno.orchestrator.records.stored_run_reader import read_run


class SiteStatus(Struct):
    """The status of one site.

    Attributes:
        status: "here", "gone", "turned away" or "has not come".
        since_s: Run clock at the last status change.
        updates: Number of successful results.
        last_s: Run clock at the last result.
        why: The reason for the status, or the error of the last result.
    """

    name: str
    status: str = "has not come"
    since_s: float | None = None
    updates: int = 0
    last_s: float | None = None
    why: str = ""


class SiteTracker:
    """Tracks the status of the allowed sites. Empty for a run without sites."""

    def __init__(self, sites: Iterable[str]) -> None:
        self._sites = {name: SiteStatus(name) for name in sites}

    def observe(self, batch: EventBatch) -> None:
        """Update the statuses from the next event batch."""
        for event in batch.events if self._sites else ():
            site = self._sites.get(event.worker)
            if site is None:
                continue
            if isinstance(event, Joined):
                site.status, site.since_s, site.why = "here", batch.now_s, ""
            elif isinstance(event, Left):
                site.status, site.since_s, site.why = "gone", batch.now_s, str(event.cause)
            elif isinstance(event, Result):
                site.last_s, site.why = batch.now_s, event.failure.message if event.failure else ""
                site.updates += event.failure is None and event.work_id >= 0

    def list_statuses(self, files: RunFolder) -> Sequence[SiteStatus]:
        """Return the allowed sites in spec order, followed by any other rejected callers."""
        sites = {name: replace(site) for name, site in self._sites.items()}
        for peer, reason in read_rejections(files.rejection_log).items() if sites else ():
            site = sites.setdefault(peer, SiteStatus(peer))
            if site.status != "here":
                site.status, site.why = "turned away", reason
        return list(sites.values())


def read_site_statuses(run: Run) -> Sequence[SiteStatus]:
    """Return the status of a run's sites, if any. Raises JournalDamaged. Cost: 10 µs per result."""
    serve: Any = run.spec.get("serve") or {}
    tracker, files = SiteTracker(serve.get("sites", ())), RunFolder(run.folder)
    for record in read_batches(read_run(run.folder)) if tracker.list_statuses(files) else ():
        tracker.observe(record.batch)
    return tracker.list_statuses(files)
