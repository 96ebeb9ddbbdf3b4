"""The one audit hook of a process, which tells its listeners of the files that Python uses."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

EVENTS = frozenset({"open", "os.rename", "sqlite3.connect"})


def add_file_listener(listener: Callable[[str, tuple[Any, ...]], None]) -> None:
    """Call `listener` with the name and the arguments of each of the `EVENTS`, for the rest of the process's life."""
    listeners = [listener]

    def notify(event: str, arguments: tuple[Any, ...]) -> None:
        if event in EVENTS:
            for each in listeners:
                each(event, arguments)

    # The list is kept on `sys`, because a script that uses Ripieno imports this file under two names.
    installed = vars(sys).setdefault("_ripieno_file_listeners", listeners)
    if installed is listeners:
        sys.addaudithook(notify)
    elif listener not in installed:
        installed.append(listener)
