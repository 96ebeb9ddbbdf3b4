"""The description of a script's call for `choose_location`."""

from __future__ import annotations

from dataclasses import replace

from ripieno.orchestrator.runs.client.script_access import read_script_access
from ripieno.orchestrator.runs.location.entry_points import Call, EntryPoint, get_call


def describe_call(entry: EntryPoint, ray_address: str | None = None, *, debug: bool = False) -> Call:
    """Return the call of this entry point, or of the one for which it acts."""
    return replace(get_call(entry), ray_address=ray_address, debug=debug, script=read_script_access())
