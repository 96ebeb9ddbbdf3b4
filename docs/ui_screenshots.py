"""Take the manual's screenshots of the web UI, on the cluster of its browser tests: `python -m docs.ui_screenshots`.

Needs Chromium, and takes a few minutes.
"""

from __future__ import annotations

from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory

from PIL import Image

from tests.support.browser import open_window, start_browser, wait_for_charts
from tests.support.team_cluster import start_team, start_ui

WIDTH = 1320
SHOTS = {
    "ui": ("/", "#runs tr:nth-child(10)"),
    "ui-cluster": ("/cluster", "#shares"),
    "ui-workers": ("/runs/baseline?tab=workers", "#workers"),
    "ui-trials": ("/runs/lr-sweep?tab=trials", "#trials tr:nth-child(3)"),
}
"""The URL of each picture, and the element with which it ends."""


def take_screenshots(url: str) -> None:
    with start_browser() as browser, open_window(browser, WIDTH) as page:
        for name, (path, last) in SHOTS.items():
            page.goto(url + path)
            if page.locator("#drawn").count():
                wait_for_charts(page)
            bottom = page.locator(last).evaluate("element => element.getBoundingClientRect().bottom")
            png = page.screenshot(full_page=True, clip={"x": 0, "y": 0, "width": WIDTH, "height": bottom + 8})
            picture = Image.open(BytesIO(png)).quantize(128, Image.Quantize.MAXCOVERAGE, kmeans=1)
            picture.save(Path(__file__).parent / "pages" / f"{name}.png", optimize=True)


if __name__ == "__main__":
    with TemporaryDirectory() as folder, start_team(Path(folder)), start_ui(Path(folder)) as address:
        take_screenshots(address)
