"""A notice for a queued command that connects to the Ray cluster which all runs share."""

from __future__ import annotations

import sys
from contextlib import suppress
from importlib import import_module
from typing import Any

NOTICE = (
    "warning: this command has connected to the cluster that all runs share. Its Ray tasks and actors run outside its "
    "allocation: they are not queued or charged, and can wait forever for GPUs that this run or others hold. Submit it "
    "with `ripieno submit --ray`, which starts it once, on a Ray cluster of its own"
)


def install(shared_node: str) -> None:
    """Have `ray.init` print the notice if its cluster has the node with this ID."""
    ray: Any = sys.modules["ray"]
    private_names = import_module("ripieno_private_names")

    def warn() -> None:
        connection = sys.modules.get("ripieno.cluster.launchers.ray_connection")
        if connection is not None and connection.get_script_address() is None:
            return  # Ripieno's own runs go through the queue
        if any(node["NodeID"] == shared_node for node in ray.nodes()):
            print(NOTICE, file=sys.stderr, flush=True)

    with suppress(private_names.PrivateNameMissing):  # the program works without the notice
        private_names.get_private(ray, "_private.worker._post_init_hooks").append(warn)
