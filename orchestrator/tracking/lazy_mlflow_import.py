"""Import of MLflow in two parts. Logging metrics needs no pandas, which would hold 50 MB for the whole run."""

import importlib
import sys
from collections.abc import Iterator
from contextlib import contextmanager

NEED_PANDAS = ("mlflow.data.dataset_registry", "mlflow.data", "mlflow.models")
"""Modules that leave out some names if pandas is missing, as it may be with the package mlflow-skinny."""

_incomplete: list[str] = []


def import_for_metrics() -> None:
    """Import MLflow as if pandas were not installed, unless either is already imported."""
    if sys.modules.keys().isdisjoint(("mlflow", "pandas")):
        _incomplete[:] = NEED_PANDAS
        try:
            with _hide_package("pandas"):
                importlib.import_module("mlflow")
        except ImportError:  # this version needs pandas, so the caller's import starts again
            for name in [name for name in sys.modules if name.partition(".")[0] == "mlflow"]:
                del sys.modules[name]
            _incomplete.clear()


def import_for_models() -> None:
    """Add what `import_for_metrics` left out. Call this before importing `mlflow_logged_model`."""
    while _incomplete:
        if module := sys.modules.get(_incomplete.pop(0)):
            with _hide_package("scipy"):  # only for sparse inputs, which no exported model has
                importlib.reload(module)


@contextmanager
def _hide_package(name: str) -> Iterator[None]:
    """Make a package look uninstalled to the libraries that would import it in vain, unless it is already imported."""
    if name in sys.modules:
        yield
        return
    sys.modules[name] = None  # type: ignore[assignment]  # makes importing it fail
    try:
        yield
    finally:
        del sys.modules[name]
