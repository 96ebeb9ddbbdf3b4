"""The ways to start a run, and the settings that each follows. The manual's `run-location.md` has the same table."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, Protocol

if TYPE_CHECKING:
    from ripieno.orchestrator.runs.client.script_access import ScriptAccess


@dataclass(frozen=True, slots=True)
class EntryPoint:
    """A command or function, with its defaults.

    Attributes:
        kind: A "script" may be connected to Ray or run under a controller. A "submission" leaves the open choices to
            its controller. A "stored" run has made its choices in MLflow.
        hint: How its user sets the `tracking` key `{key}` to a value, which is written as `{shell}` or `{python}`.
    """

    name: str
    kind: Literal["command", "script", "submission", "stored"]
    hint: str = ""
    follows_ray_address: bool = True


_OPTION = "pass --set tracking.{key}={shell}"
_SPEC_KEY = "set the spec's tracking.{key} to {python}"
_ARGUMENT = 'pass tracking={{"{key}": {python}}}'

RUN_SPEC = EntryPoint("ripieno run SPEC", "command", _OPTION)
RUN_COMMAND = EntryPoint("ripieno run -- COMMAND", "command", _OPTION)
RERUN = EntryPoint("ripieno run mlflow:RUN_ID", "command", _OPTION)
PREDICT = EntryPoint("ripieno predict", "command", _OPTION)
DOWNLOAD = EntryPoint("ripieno download", "command")
SUBMIT = EntryPoint("ripieno submit", "submission", _OPTION, follows_ray_address=False)
STORED_RUN = EntryPoint("ripieno resume", "stored")
PYTHON_RUN = EntryPoint("ripieno.run", "script", _SPEC_KEY, follows_ray_address=False)
PYTHON_RESUME = EntryPoint("ripieno.resume", "script", follows_ray_address=False)
PYTHON_MERGE = EntryPoint("ripieno.merge", "script", _ARGUMENT, follows_ray_address=False)
PYTHON_SEARCH = EntryPoint("ripieno.search", "script", _ARGUMENT)
PYTHON_TUNE = EntryPoint("ripieno.tune", "script")
PYTHON_SUBMIT = EntryPoint("Client.submit", "submission", _SPEC_KEY, follows_ray_address=False)


class TuneLogger(Protocol):
    """The settings of Tune's `MLflowLoggerCallback`."""

    tracking_uri: str | None
    registry_uri: str | None
    experiment_name: str | None


@dataclass(frozen=True, slots=True)
class Call:
    """One use of an entry point.

    Attributes:
        ray_address: The argument of that name.
        debug: The run executes in this process.
        script: The credential of the submitted command to which this process belongs.
        controller_uri: The tracking URI of the controller that has admitted a script's run.
        is_remote: The run is for another machine, which does not have this one's SQLite files.
    """

    entry: EntryPoint
    ray_address: str | None = None
    debug: bool = False
    logger: TuneLogger | None = None
    script: ScriptAccess | None = None
    controller_uri: str = ""
    is_remote: bool = False


_outer_call = ContextVar[Call | None]("outer_call", default=None)


@contextmanager
def delegate(call: Call | None) -> Iterator[None]:
    """Let the entry points in the block act for this call, as `ripieno.run` does for a search. None ends that."""
    token = _outer_call.set(call)
    try:
        yield
    finally:
        _outer_call.reset(token)


def get_call(entry: EntryPoint) -> Call:
    """Return the call for which this entry point acts, or else its own."""
    return _outer_call.get() or Call(entry)
