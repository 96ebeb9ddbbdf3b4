"""The folder for a user's state that belongs to no run."""

import os
from pathlib import Path

VARIABLE = "XDG_STATE_HOME"


def find_state_home() -> Path:
    """Return the folder, which may not exist. Raises RuntimeError if the user has no home folder."""
    return Path(os.environ.get(VARIABLE) or Path.home() / ".local" / "state") / "ripieno"
