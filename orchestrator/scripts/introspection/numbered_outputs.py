"""The files and folders whose names change at every start, by a timestamp, a serial number or a UUID.

A resumed script knows its best score, and so expects the best model in its folder. Pointing its variables to the
earlier folder would miss the paths that libraries hold, so the new folder gets the earlier files.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

import psutil

from ripieno.orchestrator.scripts.audit.value_digests import VARYING

MAX_PATH = 1024
MAX_SETTINGS = 256
CLOCK_SLACK_S = 60.0


def list_outputs(variables: Iterable[tuple[str, Any]]) -> dict[str, str]:
    """Return the paths with a number that this start has written to, by their variables."""
    began_at = psutil.Process().create_time() - CLOCK_SLACK_S
    outputs = {}
    for name, path in _list_paths(variables):
        with suppress(OSError, ValueError):
            if Path(path).stat().st_ctime >= began_at:
                outputs[name] = path
    return outputs


def carry_outputs(outputs: Mapping[str, str], variables: Iterable[tuple[str, Any]]) -> None:
    """Give each path that differs from an earlier output only by its numbers the files that it lacks."""
    pairs = {(outputs[name], path) for name, path in _list_paths(variables) if outputs.get(name, path) != path}
    for earlier, current in sorted(pairs):
        if VARYING.split(earlier) == VARYING.split(current):
            try:
                _link_missing(Path(earlier), Path(current))
                if os.environ.get("LOCAL_RANK", "0") == "0":
                    print(f"autosave: {current} shares the files of {earlier}", file=sys.stderr, flush=True)
            except OSError as error:
                print(f"autosave: {current} lacks files of the earlier start: {error}", file=sys.stderr, flush=True)


def _list_paths(variables: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, str]]:
    rank = os.environ.get("RANK", "0")  # a new rank gets another's record, but must not share its files
    for name, value in variables:
        items = islice(value.items(), MAX_SETTINGS) if type(value) is dict else [("", value)]
        for key, item in items:
            if isinstance(item, str | Path) and len(str(item)) < MAX_PATH and VARYING.search(str(item)):
                yield f"{rank} {name} {key}", str(item)


def _link_missing(earlier: Path, current: Path) -> None:
    if earlier.is_dir() and not earlier.is_symlink():
        current.mkdir(parents=True, exist_ok=True)
        for entry in earlier.iterdir():
            _link_missing(entry, current / entry.name)
    elif not os.path.lexists(current):
        current.parent.mkdir(parents=True, exist_ok=True)
        try:
            with suppress(FileExistsError):  # another rank was faster
                os.link(earlier, current, follow_symlinks=False)
        except OSError:
            shutil.copy2(earlier, current, follow_symlinks=False)
