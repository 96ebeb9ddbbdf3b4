"""Printing to stdout: styled in a terminal, plain and with long lines elsewhere."""

from __future__ import annotations

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult

from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.cli.run_output_formatting import render_text

PIPE_WIDTH = 200  # columns when stdout is not a terminal


class Escaped:
    """A renderable whose text cannot control the terminal, since it may come from another user's spec."""

    def __init__(self, inner: RenderableType) -> None:
        self._inner = inner

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for segment in console.render(self._inner, options):
            yield segment if segment.control else segment._replace(text=sanitize_text(segment.text, len(segment.text)))


def print_blocks(*reports: RenderableType) -> None:
    """Print the renderables one below the other."""
    console = Console(highlight=False, markup=False, emoji=False)
    if console.is_terminal:
        console.print(Escaped(Group(*reports)), crop=False)
    else:
        print(*(line.rstrip() for line in render_text(Escaped(Group(*reports)), PIPE_WIDTH).splitlines()), sep="\n")
