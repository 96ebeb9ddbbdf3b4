"""The groups in which `ripieno --help` lists the commands. The CLI reference has the same order."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

PANELS: Mapping[str, Sequence[str]] = {
    "Everyday": ("new", "run", "list", "show", "ui", "resume", "predict", "export"),
    "Inspect and steer a run": ("logs", "report", "diff", "steer", "stacks", "replay"),
    "Controller and job queue": ("submit", "watch", "pause", "cancel", "priority", "usage", "access", "controller"),
    "Models and files": ("merge", "files", "download", "bundle", "restore", "delete", "track"),
    "Prepare a run": ("explain", "schema", "doctor", "range-test", "simulate"),
    "Federated sites": ("certs", "site"),
}


def arrange_commands(commands: Mapping[str, Any]) -> dict[str, Any]:
    """Assign the commands to their panels, and return them in that order, followed by those without a panel."""
    arranged = {}
    for panel, names in PANELS.items():
        for name in names:
            arranged[name] = commands[name]
            arranged[name].rich_help_panel = panel
    return arranged | dict(commands)
