"""MLflow tags about a run's time in the controller's queue, passed to the engine in an environment variable."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping

VARIABLE = "RIPIENO_QUEUED"


def encode_queue_tags(user: str, waited_s: float, evictions: int, part: str) -> Mapping[str, str]:
    """Return the environment variable for an engine that is about to start.

    Args:
        user: The user who submitted the run.
        waited_s: The total time spent in the queue.
        evictions: The number of times that the run was preempted.
        part: The node pool on which the run is placed.
    """
    tags = {
        "mlflow.user": user,
        "ripieno.waited_s": f"{waited_s:.1f}",
        "ripieno.evictions": str(evictions),
        "ripieno.placed_on": part,
    }
    return {VARIABLE: json.dumps(tags)}


def read_queue_tags() -> Mapping[str, str]:
    """Return the queue tags of this process; empty if no controller started it."""
    tags: dict[str, str] = json.loads(os.environ.get(VARIABLE, "{}"))
    return tags
