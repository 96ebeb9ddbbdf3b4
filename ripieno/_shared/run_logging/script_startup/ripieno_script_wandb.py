"""Reports to the search of what a sweep's program logs with the `wandb` package.

The program's configuration needs no hook: `wandb.init` reads it from a file, as under W&B's agent.
"""

from __future__ import annotations

import atexit
import json
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import partial, wraps
from importlib import import_module
from threading import RLock
from time import monotonic
from typing import Any

PREFIX = "RIPIENO_WANDB"
"""Start of a line of stdout with logged metrics as a JSON object."""

DISABLED_PREFIX = f"{PREFIX}_DISABLED"
"""The same for a run that the program has disabled, as is usual on all ranks but one."""

ENABLED_LINE = f"{PREFIX}_ENABLED"
"""The line that announces any other run. From then on, the trial's disabled runs do not count."""

MAX_METRICS = 500
MAX_NAME_CHARS = 200
LINE_CHARS = 4000  # a pipe keeps a write of this size in one piece
INTERVAL_S = 1.0  # between reports that lack the search's metric


class _Reporter:
    """Prints metrics. Each value of the search's metric is one step, as in W&B's early termination."""

    def __init__(self, metric: str) -> None:
        self.summaries: dict[str, list[str]] = {}  # the `summary` of `define_metric`, by pattern
        self.syncs_tensorboard = False
        self._prefix = PREFIX
        self._metric = metric
        self._names = {metric}
        self._pending: dict[str, float] = {}
        self._aggregates: dict[str, dict[str, float]] = {}
        self._sent_s = monotonic()
        self._lock = RLock()

    def start_run(self, *, is_disabled: bool) -> None:
        with self._lock:
            self.flush()
            self._prefix = DISABLED_PREFIX if is_disabled else PREFIX
        if not is_disabled:
            _print(ENABLED_LINE)

    def add(self, data: Mapping[Any, Any]) -> None:
        with self._lock:
            for logged, number in _flatten(data, ""):
                for name, value in ((logged, number), *self._summarize(logged, number)):
                    is_valid = name and name != "step" and len(name) <= MAX_NAME_CHARS and name.isprintable()
                    if is_valid and (name in self._names or len(self._names) < MAX_METRICS):
                        self._names.add(name)
                        self._pending[name] = value
            if self._metric in self._pending or monotonic() - self._sent_s >= INTERVAL_S:
                self.flush()

    def flush(self) -> None:
        with self._lock:
            line: dict[str, float] = {}
            chars = 0
            for name in sorted(self._pending, key=self._metric.__eq__):  # the search may stop the trial at its metric
                size = len(json.dumps({name: self._pending[name]}))
                if chars + size > LINE_CHARS:
                    self._report(line)
                    line = {}
                    chars = 0
                line[name] = self._pending[name]
                chars += size
            self._report(line)
            self._pending.clear()
            self._sent_s = monotonic()

    def _report(self, metrics: Mapping[str, float]) -> None:
        is_other_rank = self._prefix == DISABLED_PREFIX and os.environ.get("RANK", "0") not in ("0", "-1")
        if metrics and not is_other_rank:  # it may be ahead of rank 0's announcement
            _print(f"{self._prefix} {json.dumps(metrics)}")

    def _summarize(self, name: str, value: float) -> list[tuple[str, float]]:
        """Return the summaries that `define_metric` asks for, which W&B names as in `loss.min`."""
        kinds = [kind for pattern, listed in self.summaries.items() if fnmatchcase(name, pattern) for kind in listed]
        if not kinds:
            return []
        known = self._aggregates.setdefault(name, {"first": value, "min": value, "max": value, "sum": 0, "count": 0})
        known["count"] += 1
        known["sum"] += value
        known.update(last=value, min=min(known["min"], value), max=max(known["max"], value))
        known["mean"] = known["sum"] / known["count"]
        return [(f"{name}.{kind}", known[kind]) for kind in kinds if kind in known]


def install(metric: str, mode: str) -> None:
    """Wrap W&B's public functions, and keep runs offline if `mode` is. Another package of that name is left alone."""
    wandb: Any = sys.modules["wandb"]
    if not hasattr(wandb, "__version__"):
        return
    names = import_module("ripieno_private_names")
    reporter = _Reporter(metric)

    def follow(name: str, after: Callable[..., None]) -> None:
        names.set_private(wandb, name, _follow(names.get_private(wandb, name), after))

    def note_summary(run: Any, name: str, *arguments: Any, summary: str | None = None, **keywords: Any) -> None:
        if summary:
            reporter.summaries[name] = [kind.strip() for kind in summary.lower().split(",")]

    follow("sdk.wandb_run.Run.log", lambda run, data, *arguments, **keywords: reporter.add(data))
    follow("sdk.wandb_run.Run.define_metric", note_summary)
    follow("sdk.wandb_run.Run.finish", lambda *arguments, **keywords: reporter.flush())
    follow("sdk.wandb_summary.Summary.update", lambda summary, d: reporter.add(d))
    atexit.register(reporter.flush)
    wandb.init = _wrap_init(wandb.init, mode, reporter)
    wandb.sweep = wandb.agent = _refuse_own_sweep
    for module in ("torch.utils.tensorboard", "tensorboardX"):
        import_module("ripieno_import_hook").call_after_import(module, partial(_wrap_add_scalar, module, reporter))
    if mode == "offline":
        wandb.login = lambda *arguments, **keywords: True


def _follow(original: Callable[..., Any], after: Callable[..., None]) -> Callable[..., Any]:
    @wraps(original)
    def call(*arguments: Any, **keywords: Any) -> Any:
        result = original(*arguments, **keywords)
        after(*arguments, **keywords)
        return result

    return call


def _wrap_init(original: Callable[..., Any], mode: str, reporter: _Reporter) -> Callable[..., Any]:
    @wraps(original)
    def init(*arguments: Any, **keywords: Any) -> Any:
        if keywords.get("sync_tensorboard") or keywords.get("tensorboard"):
            reporter.syncs_tensorboard = True
        asked = _find_asked_mode(keywords)
        reporter.start_run(is_disabled=asked == "disabled")
        is_local = mode == "offline" or asked in ("offline", "dryrun", "disabled")
        return original(*arguments, **{**keywords, "mode": "offline" if is_local else mode})

    return init


def _find_asked_mode(keywords: Mapping[str, Any]) -> str | None:
    """Return the mode that the program has chosen for `wandb.init`. The worker never exports `disabled` itself."""
    settings = keywords.get("settings")
    in_settings = settings.get("mode") if isinstance(settings, Mapping) else getattr(settings, "mode", None)
    if in_settings == "online":  # the default of `wandb.Settings`
        in_settings = None
    return keywords.get("mode") or in_settings or os.environ.get("WANDB_MODE")


def _wrap_add_scalar(module: str, reporter: _Reporter) -> None:
    """Report TensorBoard's scalars, which W&B reads from their files in another process."""

    def add(writer: Any, tag: str, scalar_value: Any, *arguments: Any, **keywords: Any) -> None:
        if reporter.syncs_tensorboard:
            reporter.add({tag: scalar_value})

    writer = sys.modules[module].SummaryWriter
    writer.add_scalar = _follow(writer.add_scalar, add)


def _refuse_own_sweep(*arguments: Any, **keywords: Any) -> None:
    raise RuntimeError(
        "the program calls wandb.sweep or wandb.agent, but Ripieno already runs it as one trial. Call the training "
        "function directly"
    )


def _flatten(data: Mapping[Any, Any], above: str) -> Iterator[tuple[str, float]]:
    """Yield the numbers under their dotted names. Text, images and tables are left out."""
    for key, value in data.items():
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{above}{key}.")
        elif not isinstance(value, (str, bytes)):
            try:
                number = float(value.item() if hasattr(value, "item") else value)
            except Exception:  # the program's objects may raise anything
                continue
            yield f"{above}{key}", number


def _print(line: str) -> None:
    with suppress(OSError):
        os.write(1, f"\n{line}\n".encode())  # the program may have replaced sys.stdout
