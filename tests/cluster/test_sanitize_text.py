"""Sanitizing of untrusted text."""

from hypothesis import given
from hypothesis import strategies as st

from ripieno.cluster.text_sanitizing import sanitize_text

anything = st.text(st.characters(exclude_categories=[]))


@given(anything, st.integers(0, 50))
def test_sanitized_text_is_encodable_bounded_and_free_of_terminal_controls(text: str, most: int) -> None:
    kept = sanitize_text(text, most)
    kept.encode()
    assert len(kept) <= 10 * most + 40
    assert all(character >= " " or character in "\n\t" for character in kept)


@given(st.text(st.characters(exclude_categories=["C"]), max_size=50))
def test_safe_text_is_unchanged(text: str) -> None:
    assert sanitize_text(text, 50) == text


def test_truncation_and_escapes_are_visible() -> None:
    assert sanitize_text("abcdef", 3) == "abc… (6 characters)"
    assert sanitize_text("a\ud800\x1b[2J") == "a\\ud800\\x1b[2J"
