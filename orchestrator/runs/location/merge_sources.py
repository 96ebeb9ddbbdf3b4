"""The places in MLflow to which the sources of a merge have logged."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.storage.mlflow_uris import make_absolute
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.run_lookup import find_run
from ripieno.orchestrator.errors import RipienoError
from ripieno.orchestrator.records.stored_specs import read_stored
from ripieno.orchestrator.spec import Spec


class SourceLocation(NamedTuple):
    """The `tracking` settings of a source's run, with absolute paths."""

    run: str
    uri: str
    registry_uri: str | None
    experiment: str


def find_source_locations(spec: Spec) -> list[SourceLocation]:
    """Return the locations of the tracked runs that a merge names, in the order of its sources."""
    locations = []
    for kind, name in dict.fromkeys(_list_references(spec)):
        with suppress(RipienoError, OSError, ValueError):  # preflight reports a missing or damaged source
            if location := _read_location(_find_folder(Path(spec.state), kind, name)):
                locations.append(location)
    return [*dict.fromkeys(locations)]


def _list_references(spec: Spec) -> Iterator[tuple[str, str]]:
    for source in spec.merge.sources if spec.merge else ():
        kind, _, name = (source if isinstance(source, str) else source.path).partition(":")
        if kind in ("run", "search"):
            yield kind, name.partition("/top:")[0]
        elif not isinstance(source, str) and source.run:
            yield "folder", source.run


def _find_folder(state: Path, kind: str, name: str) -> RunFolder:
    if kind == "search":
        from ripieno.orchestrator.runtime.models.trial_checkpoints import find_search

        return find_search(state, name)
    return RunFolder(find_run(state, name) if kind == "run" else state / name)


def _read_location(files: RunFolder) -> SourceLocation | None:
    spec = read_stored(files.spec)
    tracking = spec.tracking
    if not tracking.enabled:
        return None
    started = JournalReader(files.journal, files.run).started() if files.journal.exists() else None
    folder = Path(started.folder if started else "")
    uri = make_absolute(spec.tracking_uri(files.state), folder)
    registry = tracking.registry_uri and make_absolute(tracking.registry_uri, folder)
    return SourceLocation(files.run, uri, registry, tracking.experiment)
