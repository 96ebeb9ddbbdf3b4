"""A stored run's snapshots, with their states in today's format."""

from __future__ import annotations

from collections.abc import Iterator

from ripieno._shared.run_format import FORMAT
from ripieno.orchestrator.engine.journal.snapshots import RUN_START, RestorePoint, Snapshots
from ripieno.orchestrator.errors import UnsupportedRelease
from ripieno.orchestrator.records.stored_run_reader import RecordedRun
from ripieno.orchestrator.records.stored_specs import NewerFormat


def read_points(run: RecordedRun) -> Iterator[RestorePoint]:
    """Yield the intact snapshots, newest first, and then the start of the run.

    A point's `format` stays that of the code which wrote it, and the journal after it.

    Raises:
        UnsupportedRelease: A newer release has resumed the run.
    """
    points = Snapshots(run.files.snapshots).points(run.journal) if run.files.snapshots.is_dir() else [RUN_START]
    for point in points:
        if point.format > FORMAT:
            raise UnsupportedRelease(run.files.run, str(NewerFormat(point.format)))
        if point.state is None:
            yield point._replace(format=run.format, code=run.started.code)
        elif point.format == FORMAT:
            yield point
        else:
            from ripieno.orchestrator.records.migrations.stored_states import migrate_point

            yield migrate_point(run.format, run.spec, run.files, point)
