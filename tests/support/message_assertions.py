"""Assertions on the keys, names and numbers in a message, which hold however it is worded."""

from __future__ import annotations

import re


class Mentions:
    """Equals any string that has the parts of `facts`, separated by " … ", as whole words and in that order."""

    def __init__(self, facts: str) -> None:
        self.facts = facts

    def __eq__(self, message: object) -> bool:
        parts = (rf"(?<!\w){re.escape(part)}(?!\w|[.,]\d)" for part in self.facts.split(" … "))
        return isinstance(message, str) and re.search(".*?".join(parts), message, re.DOTALL) is not None

    def __hash__(self) -> int:
        return hash(self.facts)

    def __repr__(self) -> str:
        return f"Mentions({self.facts!r})"
