"""Validation errors of a spec, and helpers to format them."""

from __future__ import annotations

from typing import Any, NamedTuple, TypeAlias

from ripieno.orchestrator.errors import BadInput

Keys: TypeAlias = tuple[str | int, ...]
"""Path of a value in a spec: ("train", "quorum")."""

MAX_MESSAGE_LENGTH = 2000
"""Maximum length of a message in characters."""


class Problem(NamedTuple):
    """One validation error with its location.

    Attributes:
        place: "train.yaml:7", "--set train.workers=0", or "" for a spec built in Python.
        keys: Path of the offending value, or ().
        message: The key, the given value and the fix.
    """

    place: str
    keys: Keys
    message: str

    def __str__(self) -> str:
        return f"{self.place} {self.message}".lstrip()


class Violation(NamedTuple):
    """A validation error that has no location yet.

    Attributes:
        paths: Paths of the values involved, starting with the one to fix. The error is suppressed if any of them is
            itself invalid.
        message: The key, the given value and the fix.
        fallback: A fallback value, as plain data. If the user did not set the key, it is used and no error is reported.
    """

    paths: tuple[Keys, ...]
    message: str
    fallback: Any = ""


class SpecInvalid(BadInput):
    """The spec is invalid.

    Attributes:
        problems: All validation errors, in line order.
    """

    def __init__(self, problems: tuple[Problem, ...]) -> None:
        super().__init__(problems)
        self.problems = problems

    def __str__(self) -> str:
        return "\n".join(str(problem) for problem in self.problems)


def format_keys(keys: Keys) -> str:
    """Format a key path: train.quorum.static.k."""
    return ".".join(truncate_text(str(key)) for key in keys)


def format_value(value: object) -> str:
    """Format a value as one short line, with YAML's null, true and false."""
    try:
        text = repr(value)
    except RecursionError, ValueError:  # ValueError: an integer of more than 4,300 digits
        return f"this {type(value).__name__}"
    text = {"None": "null", "True": "true", "False": "false"}.get(text, text)
    return text if len(text) <= 60 else f"{text[:57]}…"


def collapse_lines(sentence: str) -> str:
    """Collapse a message to one line of bounded length; it may quote users or libraries."""
    text = " ".join(sentence.split()).encode("utf-8", "backslashreplace").decode()
    return text if len(text) <= MAX_MESSAGE_LENGTH else f"{text[:MAX_MESSAGE_LENGTH]}…"


def truncate_text(text: str) -> str:
    """Truncate user input and replace its unprintable characters."""
    printable = "".join(
        character if character.isprintable() else "\N{REPLACEMENT CHARACTER}" for character in text[:201]
    )
    return printable if len(text) <= 200 else f"{printable[:200]}…"


def reject(keys: Keys, why: str, *others: Keys) -> Violation:
    """Build a validation error for the value at `keys`.

    Args:
        keys: Path of the value to fix.
        why: The rest of the message, which starts with that path.
        *others: Paths of the other values involved.
    """
    return Violation((keys, *others), f"{format_keys(keys)} {why}")
