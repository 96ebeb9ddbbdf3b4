"""Everything that decides what runs and when.

Each package imports only those after it: `cli`, `controller`, `runs`, `merge`, `search`, `federate`, `scripts`,
`train`, `tracking`, `runtime`, `spec`, `engine`.
"""

from importlib import import_module

__all__ = ["Spec", "run", "simulate"]


def __getattr__(name: str) -> object:
    """Keep `from ripieno.orchestrator import Spec, run, simulate` working, as the first release documented it."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("ripieno"), name)


if __name__ == "orchestrator":  # imported from a checkout by its top-level name
    from ripieno._shared.aliases import redirect

    redirect(__name__)
