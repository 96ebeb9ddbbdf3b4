"""The profiles of queued runs. The controller learns what kind of work a run is from nowhere else."""

from __future__ import annotations

import json
from functools import lru_cache

from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.records.stored_specs import parse_stored
from ripieno.orchestrator.runs.verb_registry import build_profile
from ripieno.orchestrator.runtime.verb.run_profile import RunProfile

MAX_CACHED = 20_000
"""More than the runs that an account may queue by default, since parsing a spec takes about a millisecond."""


def get_profile(entry: Entry) -> RunProfile:
    """Return a run's profile, or the default one if its spec cannot be read."""
    return _load_profile(json.dumps(entry.spec))


@lru_cache(maxsize=MAX_CACHED)
def _load_profile(stored: str) -> RunProfile:
    try:
        spec = parse_stored(json.loads(stored))
        return build_profile(spec) if len(spec.given) == 1 else RunProfile()
    except ValueError, BadInput:
        return RunProfile()
