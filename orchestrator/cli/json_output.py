"""Output of a command's result as text or JSON."""

from __future__ import annotations

import json as json_
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rich.console import RenderableType


def print_text_or_json(record: object, report: RenderableType, json: bool) -> None:
    """Print `record` as JSON if `json` is set, otherwise `report`."""
    if json:
        print(encode_json(record))
        return
    from ripieno.orchestrator.cli.terminal_output import print_blocks

    print_blocks(report)


def encode_json(record: object) -> str:
    """Encode a record as one line of JSON."""
    import msgspec

    return json_.dumps(msgspec.to_builtins(record, enc_hook=str))
