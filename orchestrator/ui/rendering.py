"""Rendering of a page as HTML, followed by server-sent events for the sections that change."""

from __future__ import annotations

import re
import time
from asyncio import sleep
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

from markupsafe import Markup
from starlette.concurrency import run_in_threadpool

from ripieno.orchestrator.errors import RipienoError
from ripieno.orchestrator.html_report.html_templates import encode_script_json, load_templates
from ripieno.orchestrator.html_report.plotly_figure import convert_chart
from ripieno.orchestrator.ui.pages import Page, PageContent

POLL_EVERY_S, DRAW_EVERY_S = 1.0, 3.0
IDLE_RATIO = 20.0
"""Ratio of sleep time to polling time, so that an open page uses at most 5% of a core once it has caught up."""

CATCH_UP_PAUSE_S = 0.05
"""Pause between reads while catching up, so that other viewers of the run get the lock."""

CHARTS = "drawn"
BETWEEN_TAGS = re.compile(r">\s+<")
TEMPLATES = load_templates(Path(__file__).parent)


def render_html(page: Page, state: Path) -> str:
    """Render the page without its charts, which come with the first event. Raises like `Page.collect`."""
    content = page.collect()
    return TEMPLATES.get_template("live.html").render(
        title=page.title,
        state=state,
        sections={name: _render_section(name, data) for name, data in content.sections.items()},
        draws=content.draw is not None,
    )


def render_message_page(sentence: str, state: Path, *, signs_in: bool) -> str:
    """Render a static page with a message, and a sign-in form if `signs_in` is set."""
    return TEMPLATES.get_template("message_page.html").render(sentence=sentence, state=state, signs_in=signs_in)


async def stream_events(page: Page) -> AsyncIterator[str]:
    """Yield events until the client disconnects. The first has the whole page, which may have changed since loading."""
    before, draw_s = dict[str, Any](), 0.0
    while True:
        start_s = time.monotonic()
        content = await run_in_threadpool(_read_page, page)
        now = {**content.sections, **({CHARTS: before[CHARTS]} if CHARTS in before else {})}
        collected_s = time.monotonic()
        if content.draw is not None and collected_s >= draw_s:
            now[CHARTS] = await run_in_threadpool(content.draw)
            draw_s = collected_s + max(DRAW_EVERY_S, IDLE_RATIO * (time.monotonic() - collected_s))
        yield await run_in_threadpool(_format_event, before, now)
        before = now
        await sleep(max(POLL_EVERY_S, IDLE_RATIO * (collected_s - start_s)) if content.complete else CATCH_UP_PAUSE_S)


def _read_page(page: Page) -> PageContent:
    try:
        return page.collect()
    except RipienoError as error:
        return PageContent({"problem": str(error)})


def _format_event(before: Mapping[str, Any], now: Mapping[str, Any]) -> str:
    """Format the changed sections as an event. Without changes, send a comment, which detects a closed connection."""
    changed = {name: data for name, data in now.items() if name not in before or before[name] != data}
    if not changed:
        return ":\n\n"
    update: dict[str, Any] = {"sections": {name: _render_section(name, data) for name, data in changed.items()}}
    if CHARTS in changed:
        update["charts"] = [convert_chart(chart) for chart in changed[CHARTS]]
    return f"data: {encode_script_json(update)}\n\n"


def _render_section(name: str, data: Any) -> Markup:
    """Render a section without whitespace between elements, so that live.js has fewer nodes to compare."""
    macro = getattr(TEMPLATES.get_template("sections.html").module, name)
    return Markup(BETWEEN_TAGS.sub("><", macro(data).strip()))
