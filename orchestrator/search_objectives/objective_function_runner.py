"""The loop that loads an objective function, and then runs the trials that a worker sends.

The worker sends a `FunctionSource` and gets `Loaded` or `Failed`. For each trial it then sends `Start`, answers every
`Report` with whether the trial continues, and gets `Returned` or `Failed`.
"""

from __future__ import annotations

import importlib
import inspect
import os
import pickle
import re
import sys
import traceback
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing, suppress
from multiprocessing.connection import Connection
from threading import Lock
from typing import Any, NamedTuple

from ripieno.orchestrator.search_objectives.trial_api import (
    Report,
    Trial,
    TrialLink,
    TrialStopped,
    parse_report,
    process_links,
    report,
    thread_link,
)
from ripieno.orchestrator.text_formatting import did_you_mean
from ripieno.run_logging import log_scope

loading: list[str] = []
"""The module that this process is importing for its objective, if any."""


class FunctionSource(NamedTuple):
    """An objective: `module:function` on the import path, or a pickled callable."""

    name: str
    pickled: bytes = b""


class Start(NamedTuple):
    trial: Trial
    config: dict[str, Any]


class Loaded(NamedTuple):
    pass


class Returned(NamedTuple):
    """The end of a trial, with the metrics that it returned."""

    metrics: dict[str, float]


class Failed(NamedTuple):
    message: str
    traceback: str = ""


class ObjectiveInvalid(Exception):
    """The objective does not exist or has the wrong signature."""


def serve(connection: Connection) -> None:
    """Serve one worker until it closes the connection."""
    with connection, suppress(EOFError, ConnectionError):
        source = connection.recv()
        try:
            function = _load_function(source)
        except BaseException as error:
            failed = _describe_error(error)
            frames = re.findall(r'File "([^<].*)", (line \d+)', failed.traceback)[:1]
            connection.send(
                failed._replace(message=failed.message + "".join(f" ({', '.join(frame)})" for frame in frames))
            )
            return
        connection.send(Loaded())
        while True:
            connection.send(_run_trial(function, connection.recv(), connection))


def _load_function(source: FunctionSource) -> Callable[[dict[str, Any]], Any]:
    loading.append(source.name.partition(":")[0])
    try:
        function: Callable[..., Any] = pickle.loads(source.pickled) if source.pickled else _import_function(source.name)
    finally:
        loading.pop()
    if isinstance(function, type) or not callable(function) or inspect.iscoroutinefunction(function):
        raise ObjectiveInvalid(
            "the objective must be a function, and not a class or an async function. Write def objective(config), "
            "which returns metrics"
        )
    try:
        inspect.signature(function).bind({})
    except TypeError as error:
        raise ObjectiveInvalid(
            f"the objective must take one argument, the configuration ({error}). Write def objective(config)"
        ) from None
    except ValueError:  # native functions may have no signature
        pass
    return function


def _import_function(path: str) -> Any:
    module_name, _, name = path.partition(":")
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name is None or not f"{module_name}.".startswith(f"{error.name}."):
            raise  # a dependency of the user's module is missing
        raise ObjectiveInvalid(
            f"there is no module {error.name!r} in the project or among the installed packages. "
            "Correct search.objective, or install the module"
        ) from None
    if not hasattr(module, name):
        raise ObjectiveInvalid(f"{module_name} has no {name!r}{did_you_mean(name, vars(module))}".rstrip("."))
    return getattr(module, name)


def _run_trial(function: Callable[[dict[str, Any]], Any], start: Start, connection: Connection) -> Returned | Failed:
    lock, pid, scope, running = Lock(), os.getpid(), ExitStack(), True

    def enter_scope() -> None:
        scope.close()
        scope.enter_context(log_scope(prefix=f"trial-{start.trial.number}"))

    def deliver(reported: Report) -> None:
        nonlocal running
        if os.getpid() != pid:
            raise RuntimeError("ripieno.report was called in a subprocess; call it in the objective's own process")
        with lock:
            if running:
                connection.send(reported)
                running = connection.recv()
                enter_scope()  # in a debug run, other trials and work items have entered their own scopes meanwhile
            if not running:
                raise TrialStopped

    link = TrialLink(start.trial, deliver)
    thread_link.set(link)
    process_links.append(link)
    try:
        enter_scope()
        result = function(start.config)
        if isinstance(result, Generator):
            result = _report_all(result)
        return Returned({} if result is None else parse_report(result).metrics)
    except TrialStopped:
        return Returned({})
    except BaseException as error:
        failed = _describe_error(error)
        print(f"trial {start.trial.number} failed:\n{failed.traceback or failed.message}".rstrip(), file=sys.stderr)
        return failed
    finally:
        if os.getpid() != pid:  # a fork of the objective must not serve trials
            os._exit(0)
        with lock:
            running = False
            scope.close()
        process_links.remove(link)


def _report_all(generator: Generator[Any, None, Any]) -> Any:
    """Report what a generator yields, and return what it returns."""
    with closing(generator):
        while True:
            try:
                metrics = next(generator)
            except StopIteration as end:
                return end.value
            report(metrics)


def _describe_error(error: BaseException) -> Failed:
    """Describe an exception, with its traceback from the first frame of the user's code."""
    if isinstance(error, ObjectiveInvalid):
        return Failed(str(error))
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_globals.get("__name__", "").startswith((__package__, "importlib")):
        frames = frames.tb_next
    lines = traceback.format_exception(type(error), error, frames) if frames else []
    return Failed(f"{type(error).__name__}: {error}".rstrip(": "), "".join(lines))
