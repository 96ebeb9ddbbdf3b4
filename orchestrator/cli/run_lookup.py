"""Lookup of a run's folder from its name or from a bundle file."""

from __future__ import annotations

import atexit
from pathlib import Path
from tempfile import TemporaryDirectory


def find_run_or_bundle(run: str, state: Path) -> Path:
    """Return the run's folder, like `find_run_anywhere`. A bundle is unpacked to a folder that is removed at exit."""
    from ripieno.orchestrator.replay.run_bundle import is_bundle, open_bundle
    from ripieno.orchestrator.storage.run_lookup import find_run_anywhere

    if not is_bundle(run):
        return find_run_anywhere(run, state)
    temporary = TemporaryDirectory()
    atexit.register(temporary.cleanup)
    return open_bundle(Path(run), Path(temporary.name))
