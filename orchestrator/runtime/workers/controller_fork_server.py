"""The controller's fork server, whose imports the engines and MLflow writers of all submitted runs share."""

from __future__ import annotations

import os

from ripieno.cluster.forkserver import ForkServer
from ripieno.cluster.runtime_environment import PRIVATE_RAY_ENV

NAME_VARIABLE = "RIPIENO_CONTROLLER_FORK_SERVER"


def get_controller_fork_server() -> ForkServer | None:
    """Return the fork server if this process is its child and the controller has a cluster, where the workers run."""
    server = ForkServer.get_inherited()
    is_shared = server is not None and server.name == os.environ.get(NAME_VARIABLE)
    return server if is_shared and PRIVATE_RAY_ENV not in os.environ else None
