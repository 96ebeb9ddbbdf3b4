"""Readable formatting of numbers, shared by all views."""

from __future__ import annotations

import pytest

from ripieno.orchestrator.text_formatting import format_amount, format_count, format_progress


@pytest.mark.parametrize(
    ("number", "expected"),
    [(0, "0"), (5.0008, "5"), (2.5, "2.5"), (10.1667, "10.17"), (0.0042, "0.0042"), (1e6, "1,000,000")],
)
def test_amounts_have_a_readable_number_of_digits(number: float, expected: str) -> None:
    assert format_amount(number) == expected


def test_singular_and_plural() -> None:
    assert [format_count(number, "epochs of all trials") for number in (1, 0.5)] == [
        "1 epoch of all trials",
        "0.5 epochs of all trials",
    ]
    assert format_progress(0.19, 1, "epochs") == "0.19 of 1 epoch"
    assert format_progress(12, 1e6, "rounds") == "12 of 1,000,000 rounds"


def test_a_percentage_is_shown_without_its_total() -> None:
    assert format_progress(40, 100, "% predicted") == format_count(40, "% predicted") == "40% predicted"
