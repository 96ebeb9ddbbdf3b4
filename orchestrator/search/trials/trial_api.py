"""Functions for a running objective: `report`, `get_checkpoint` and `get_trial`."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from math import isfinite
from pathlib import Path, PosixPath
from shutil import copytree
from typing import Any, NamedTuple, SupportsFloat, TypeAlias

METRICS_PREFIX = "RIPIENO_METRICS"
"""Start of a line of a command's stdout that reports metrics. A JSON object or number follows."""

TRIAL_VARIABLE, FOLDER_VARIABLE = "RIPIENO_TRIAL", "RIPIENO_TRIAL_DIR"
UNNAMED = ""
"""The name of a metric that was given as a bare number."""

STEP = "step"
MAX_NAME_CHARS = 200

Metrics: TypeAlias = Mapping[str, SupportsFloat] | SupportsFloat
"""A trial's metrics by name, or just the value of `search.metric`."""


class TrialStopped(BaseException):
    """Raised by `report` in a trial that the search stops early. `except Exception` does not catch it."""


@dataclass(frozen=True, slots=True)
class Trial:
    """The running trial of a search.

    Attributes:
        number: The trial's number, from 0.
        seed: The run's `seed`, or another one if `search.confirm` repeats a configuration in this trial.
    """

    number: int
    _folder: str
    seed: int = 0

    @property
    def folder(self) -> Path:
        """The folder `trials/NUMBER` of the run. It is created on access, and survives a restart of the trial."""
        Path(self._folder).mkdir(parents=True, exist_ok=True)
        return Path(self._folder)


class Report(NamedTuple):
    """Validated metrics, with their step and checkpoint folder if those were given.

    Attributes:
        is_copy: Ripieno has made the folder, so the trial will not overwrite its files.
    """

    metrics: dict[str, float]
    step: float | None = None
    checkpoint: str = ""
    is_copy: bool = False


class TrialLink(NamedTuple):
    """A function's trial.

    Attributes:
        deliver: Sends a report, and returns True if an Optuna objective should be pruned.
        record: Sends additions to the fields of the trial's `TrialDetails`.
        tell: Sends a line of text to the search's advisor.
        ask: Sends one unless it is empty, and returns the advisor's next reply.
    """

    trial: Trial
    deliver: Callable[[Report], bool]
    restore: Callable[[], Path | None]
    record: Callable[[dict[str, dict[str, Any]]], None]
    tell: Callable[[str], object]
    ask: Callable[[str], str]


thread_link: ContextVar[TrialLink | None] = ContextVar("trial", default=None)
"""The trial that this thread runs. One process has several only in a debug run."""

process_links: list[TrialLink] = []
"""The trials that this process runs, for the threads that an objective starts."""


class _CheckpointFolder(PosixPath):
    """A path with the methods by which code for Ray Tune reads a checkpoint."""

    @property
    def path(self) -> str:
        return str(self)

    def as_directory(self) -> AbstractContextManager[str]:
        return nullcontext(str(self))

    def to_directory(self, path: str | os.PathLike[str] | None = None) -> str:
        return str(copytree(self, path, dirs_exist_ok=True) if path else self)

    def __reduce__(self) -> tuple[Any, ...]:
        return Path, (str(self),)


def report(metrics: Metrics, step: float | None = None, *, checkpoint: str | os.PathLike[str] | None = None) -> None:
    """Report intermediate metrics of the running trial, which may stop it early. Outside a search, do nothing.

    Args:
        metrics: Numbers by name, or the value of `search.metric` alone.
        step: The trial's progress, such as its epoch. Default: the entry "step" of `metrics`, or else one more than the
            previous step, from 1.
        checkpoint: A folder with the trial's state after this step, for `get_checkpoint`. It is copied before the call
            returns.

    Raises:
        TrialStopped: The search has stopped this trial. Let it propagate.
        ValueError: A metric or the step is not a number, or the checkpoint is not a folder.
    """
    parsed = parse_report(metrics, step)
    if link := find_link():
        folder = getattr(checkpoint, "path", checkpoint)  # Ray Tune's Checkpoint has a path
        if folder is not None and not (isinstance(folder, str | os.PathLike) and folder and Path(folder).is_dir()):
            raise ValueError(
                f"the checkpoint {folder!r:.80} is not a folder. Save your files in one, and pass its path"
            )
        link.deliver(parsed._replace(checkpoint=str(Path(folder).absolute())) if folder else parsed)
    elif TRIAL_VARIABLE in os.environ:
        if checkpoint is not None:
            raise ValueError("a command cannot report a checkpoint. Save it in the folder $RIPIENO_CHECKPOINT_DIR")
        print(f"\n{METRICS_PREFIX} {json.dumps({**parsed.metrics, STEP: parsed.step})}", flush=True)


def get_checkpoint() -> Path | None:
    """Look up the checkpoint from which the running trial of a function should continue.

    Returns:
        A copy of the last folder that the trial passed to `report` before it was interrupted or paused or, with `pbt`,
        of a better trial's. None if the trial starts from scratch.
    """
    folder = link.restore() if (link := find_link()) else None
    return _CheckpointFolder(folder) if folder else None


def get_trial() -> Trial | None:
    """Look up the trial that this code runs in.

    Returns:
        The trial, with its `number` and `folder`; None outside a search.
    """
    if link := find_link():
        return link.trial
    if TRIAL_VARIABLE in os.environ:
        return Trial(
            int(os.environ[TRIAL_VARIABLE]), os.environ[FOLDER_VARIABLE], int(os.environ.get("RIPIENO_SEED", "0"))
        )
    return None


def find_link() -> TrialLink | None:
    """Return the trial of a function that this code runs in."""
    return thread_link.get() or (process_links[-1] if process_links else None)


def parse_report(metrics: Any, step: Any = None) -> Report:
    """Validate metrics that an objective reported or returned. Raises ValueError."""
    named = dict(metrics) if isinstance(metrics, Mapping) else {UNNAMED: metrics}
    listed_step = named.pop(STEP, None)
    step = listed_step if step is None else step
    for name in named:
        if not isinstance(name, str) or len(name) > MAX_NAME_CHARS or not name.isprintable():
            raise ValueError(
                f"the metric name {name!r:.80} is not a printable string of {MAX_NAME_CHARS} or fewer characters"
            )
    if step is not None and not (isfinite(step := _to_number(STEP, step)) and step >= 0):
        raise ValueError(f"the reported step is {step}, but must be a finite number that is not negative")
    return Report({name: _to_number(name, value) for name, value in named.items()}, step)


def _to_number(name: str, value: Any) -> float:
    try:
        if not isinstance(value, str | bytes):
            return float(value.item() if hasattr(value, "item") else value)
    except TypeError, ValueError, OverflowError, RuntimeError:
        pass
    if name == UNNAMED:
        raise ValueError(f"the objective's result is {value!r:.80}, but must be a number or a dict of numbers")
    raise ValueError(f"the metric {name} is {value!r:.80}, but must be a number")
