"""Reading of the journals of the first release (06598dc), which cannot be replayed."""

from __future__ import annotations

import re
from pathlib import Path

from ripieno.orchestrator.engine.core.messages import Actions, EventBatch, Result, Row
from ripieno.orchestrator.engine.journal.records import Started

LIBRARIES = re.compile(r"/lib(64)?/python3[.\d]*(\.zip|/lib-dynload)?$|/(site|dist)-packages(/|$)")


def complete_start_record(started: Started) -> Started:
    """Return the record as later releases write it. That one recorded its whole sys.path and no working directory."""
    user_paths = tuple(path for path in started.paths if not LIBRARIES.search(path))
    return started._replace(folder=str(Path.cwd()), paths=user_paths)


def read_losses(batch: EventBatch) -> Actions:
    """Return a row for the loss of each gradient or client update that arrived, whether or not it was counted."""
    results = (event for event in batch.events if isinstance(event, Result))
    trained = (result for result in results if not {"gradient", "update"}.isdisjoint(result.outputs))
    return Actions(rows=[Row(0, {"loss": result.metrics["loss"]}) for result in trained])
