"""Where this process's logging calls go: to a run, nowhere, or, outside of Ripieno, to MLflow as usual."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from typing import IO, Any, TypeAlias

from ripieno._shared.run_logging.script_startup.ripieno_import_hook import call_after_import
from ripieno._shared.warning_kinds import Warn

Destination: TypeAlias = Callable[[Mapping[str, Any], IO[bytes] | None], None]
"""A callable that stores a JSON record and, if the record names a file, its contents."""


@dataclass(frozen=True, slots=True, eq=False)
class Scope:
    """The present target of logging calls.

    Attributes:
        destination: None discards them.
        prefix: A trial's name with a trailing slash, or "". It is the folder of files and the nested run of the rest.
        step: The default step of metrics.
    """

    destination: Destination | None
    prefix: str = ""
    step: int = 0


_scopes: list[Scope] = []  # shared by all threads, so that threads of user code log to the run too


def get_scope() -> Scope | None:
    """Return the innermost scope, or None if this process is not running a run's code."""
    return next(reversed(_scopes), None)


def get_run_destination() -> Destination | None:
    """Return the destination of the run that this process works for, even while logging calls are muted."""
    return next((scope.destination for scope in reversed(_scopes) if scope.destination), None)


def log_to(destination: Destination | None, prefix: str = "") -> AbstractContextManager[None]:
    """Send logging calls, including MLflow's, to this destination within the block."""
    _redirect_mlflow()
    return _enter(Scope(destination, prefix))


def mute_logging() -> AbstractContextManager[None]:
    """Discard logging calls, including MLflow's, within the block."""
    return log_to(None)


def contain_logging() -> AbstractContextManager[None]:
    """Discard logging calls within the block, unless they already have a destination."""
    return nullcontext() if _scopes else mute_logging()


def log_scope(prefix: str = "", step: int | None = None) -> AbstractContextManager[None]:
    """Assign what is logged within the block to the trial named `prefix`, and set the default step."""
    if (outer := get_scope()) is None or outer.destination is None:
        return nullcontext()
    folder = f"{outer.prefix}{prefix}/" if prefix else outer.prefix
    return _enter(Scope(outer.destination, folder, outer.step if step is None else step))


@contextmanager
def _enter(scope: Scope) -> Iterator[None]:
    _scopes.append(scope)
    try:
        yield
    finally:
        _scopes.remove(scope)


@cache
def _redirect_mlflow() -> None:
    """Install the redirection now or, since importing MLflow takes seconds, when user code imports it."""
    call_after_import("mlflow", _install_redirection)


def _install_redirection() -> None:
    if hasattr(sys.modules["mlflow"], "MlflowClient"):  # otherwise it is another package of that name
        functions = import_module("ripieno._shared.run_logging.mlflow_function_redirection")
        functions.redirect_runs()
        try:
            import_module("ripieno._shared.run_logging.mlflow_redirection").install()
        except (ImportError, AttributeError) as error:
            functions.redirect_logging()
            Warn.DELAYED.issue(
                f"with this MLflow version, a task cannot log tables or models, or log through MlflowClient ({error}). "
                "Use mlflow.log_metric, mlflow.log_artifact and the like, or upgrade Ripieno."
            )
