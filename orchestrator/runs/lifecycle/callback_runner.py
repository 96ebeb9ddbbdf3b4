"""The engine's calls of users' callbacks, and their request to stop."""

from __future__ import annotations

import re
import sys
import traceback
from collections.abc import Callable, Sequence
from functools import partial

from ripieno._shared.run_logging import log_scope, log_to
from ripieno.cluster.text_sanitizing import MAX_REASON_CHARS, sanitize_text
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.engine.storage.user_logged_data import UserLog
from ripieno.orchestrator.records.statistics.run_statistics import Summary
from ripieno.orchestrator.runs.lifecycle.final_status_reporting import RunEnd
from ripieno.orchestrator.runs.lifecycle.run_storage_handles import OpenRun
from ripieno.orchestrator.runtime.user_code.callback_api import Callback, RunHandle
from ripieno.orchestrator.runtime.user_code.callback_loading import load_callback
from ripieno.orchestrator.runtime.user_code.import_path import add_import_paths
from ripieno.orchestrator.runtime.user_code.working_directory import isolate_user_code

EVALUATED = ("validation_", "test_", "trial_", "best_", "reward")
"""A row of metrics is an evaluation if one of its names starts like this."""


class CallbackRunner:
    """An observer that calls the spec's callbacks, then the given ones.

    Attributes:
        stop_request: The first request to stop, as "Class: reason"; or "".
        wake_engine: Called after that request, so that the engine journals it at once.
    """

    def __init__(self, run: OpenRun, instances: Sequence[Callback] = ()) -> None:
        self._files, self._step = run.files, 0
        self._destination = partial(UserLog(run.files.path).add, "callback")
        self._errors: dict[str, str] = {}  # the first error of each hook
        self._callbacks: list[Callback] = []
        self.stop_request = ""
        self.wake_engine: Callable[[], None] = lambda: None
        for path in run.spec.callbacks:
            add_import_paths(*run.started.paths)
            self._guard(path, partial(self._load, path))
        self._callbacks += instances

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for row in actions.rows if self._callbacks else ():
            self._step = row.step
            if any(name.startswith(EVALUATED) for name in row.metrics):
                self._call("on_evaluation", dict(row.metrics))

    def report_checkpoint(self, path: str) -> None:
        """Call `on_checkpoint`, with the step of the file, which training may have passed."""
        latest, named = self._step, re.search(r"/step-(\d+)\.safetensors$", path)
        self._step = int(named[1]) if named else latest
        self._call("on_checkpoint", path)
        self._step = latest

    def report_end(self, ending: RunEnd, summary: Summary, stopped_by: str = "") -> None:
        """Call `on_end`. Add the journaled stop request and the callbacks' errors to the run's summary."""
        self._call("on_end", ending.outcome, dict(ending.metrics(summary)))
        ending.missing += [("stopped by", stopped_by)] if stopped_by else []
        ending.missing += [("callback failed", f"{hook}: {error}") for hook, error in self._errors.items()]

    def _load(self, path: str) -> None:
        self._callbacks.append(load_callback(path))

    def _call(self, hook: str, *arguments: object) -> None:
        for callback in self._callbacks:
            name = type(callback).__name__
            handle = RunHandle(self._files.run, self._files.path, self._step, partial(self._request_stop, name))
            self._guard(f"{name}.{hook}", isolate_user_code()(partial(getattr(callback, hook), handle, *arguments)))

    def _guard(self, name: str, call: Callable[[], object]) -> None:
        try:
            with log_to(self._destination), log_scope(step=self._step):
                call()
        except Exception as error:  # the user's code may raise anything
            if name not in self._errors:
                self._errors[name] = sanitize_text(f"{type(error).__name__}: {error}", MAX_REASON_CHARS)
                print(sanitize_text(f"{name} failed; the run continues\n{traceback.format_exc()}"), file=sys.stderr)

    def _request_stop(self, name: str, reason: str) -> None:
        if not self.stop_request:
            self.stop_request = sanitize_text(f"{name}: {reason}" if reason else name, MAX_REASON_CHARS)
            self.wake_engine()
