"""The manual stays short, each chapter opens with a short page, and the links of released manuals keep working."""

import re
from pathlib import Path

import pytest
import yaml
from markdown import markdown

ROOT = Path(__file__).parents[2]
MANUAL = ROOT / "docs" / "pages"
SECTIONS = {
    title: pages
    for section in yaml.safe_load((ROOT / "docs" / "mkdocs.yml").read_text(encoding="utf-8"))["nav"]
    for title, pages in section.items()
}
CHAPTERS = {title: pages for title, pages in SECTIONS.items() if title not in ("Reference", "Benchmarks")}
RELEASED_LINKS = {
    page: anchors
    for page, *anchors in map(str.split, Path(__file__).with_name("released_links.txt").read_text().splitlines())
}
"""Each page of a released manual, with the anchors of its headings."""


def count_words(pages):
    return sum(len((MANUAL / page).read_text(encoding="utf-8").split()) for page in pages)


def find_anchors(text):
    html = markdown(text, extensions=["toc", "tables", "pymdownx.superfences", "meta"])
    return re.findall(r'<(?:h\d|a) id="([^"]+)"', html)


def test_the_chapters_have_at_most_50_000_words():
    assert sum(map(count_words, CHAPTERS.values())) <= 50_000


def test_the_whole_manual_has_at_most_119_500_words():
    assert sum(map(count_words, SECTIONS.values())) <= 119_500


@pytest.mark.parametrize("chapter", CHAPTERS)
def test_a_chapter_opens_with_a_page_of_at_most_600_words(chapter):
    assert count_words(CHAPTERS[chapter][:1]) <= 600


@pytest.mark.parametrize("page", RELEASED_LINKS)
def test_released_links_keep_working(page):
    """A section that moves leaves `<a id="ANCHOR"></a>` beside the link to its new place."""
    anchors = find_anchors((MANUAL / page).read_text(encoding="utf-8"))
    assert [anchor for anchor in RELEASED_LINKS[page] if anchor not in anchors] == []
