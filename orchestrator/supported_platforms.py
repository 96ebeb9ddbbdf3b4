"""The boundary between a client, which may be a laptop, and a machine that executes runs."""

import sys

from ripieno.orchestrator.errors import BadInput

CLUSTER_PACKAGES = ("torch", "ray", "mlflow")
"""Packages that a client's installation may lack."""

CLIENT_ADVICE = "From this machine, set RIPIENO_ACCESS to a controller's access file and use `ripieno submit`"


def is_linux() -> bool:
    """Return whether this machine's operating system can execute runs."""
    return sys.platform.startswith("linux")


def require_linux(action: str) -> None:
    """Raise BadInput on other operating systems. `action` is the subject of the message."""
    if not is_linux():
        system = "macOS" if sys.platform == "darwin" else sys.platform
        raise BadInput(
            f"{action} needs Linux, not {system}. {CLIENT_ADVICE}, or use the container that deploy/Dockerfile builds."
        )
