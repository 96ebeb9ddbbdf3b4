"""What to run and when. Users import `ripieno`, which is found as soon as this is."""

import sys
from importlib import import_module
from pathlib import Path

PUBLIC = Path(__file__).parent / "public"
if PUBLIC.is_dir():  # in the repository or a copy of it (`ray job submit --working-dir .`), whatever else is installed
    sys.path.insert(0, str(PUBLIC))


def __getattr__(name: str) -> object:
    """Keep `from orchestrator import Spec, run, simulate` working, as the first release documented it."""
    if name not in ("Spec", "run", "simulate"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("ripieno"), name)
