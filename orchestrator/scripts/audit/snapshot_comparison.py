"""The differences between two snapshots of a script."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from ripieno.orchestrator.scripts.audit.state_snapshot import Holder, Node, Role, Snapshot
from ripieno.orchestrator.scripts.audit.value_digests import (
    CLOCK,
    ELEMENTS,
    MAYBE_CLOCK,
    NOTHING,
    NUMBER,
    NUMBERED_TEXT,
    TEXT,
    UNREAD,
    VERSION,
    WHOLE,
)

Place = tuple[int, str]
"""The number of a node, and the name of one of its edges."""

EMPTY = (None, NOTHING, UNREAD, CLOCK)


class Difference(NamedTuple):
    """An edge whose ends differ. An end is a digest, a kind of object, or None where the edge is missing.

    Attributes:
        subject: The start of `path` that the script would register.
        place, holder: Those in the snapshot that `Comparison` was given first.
        is_other_data: It belongs to an array whose elements differ by more than rounding.
    """

    subject: str
    path: str
    place: Place
    holder: Holder
    own: str | None
    other: str | None
    is_other_data: bool = False

    @property
    def is_number(self) -> bool:
        return all(end is not None and end.startswith((NUMBER, MAYBE_CLOCK)) for end in (self.own, self.other))


class Comparison:
    """Follows the edges of a snapshot and of another, from the scopes that both have.

    Args:
        is_one_process: The same process has taken both.
        variables: If it is given, only the variables that this snapshot has are compared.

    Attributes:
        unset: The variables that `other` lacks, and that `differences` leaves out, since reading one fails loudly.
        visited: The nodes of `own` that were compared.
    """

    def __init__(
        self, own: Snapshot, other: Snapshot, *, is_one_process: bool, variables: Snapshot | None = None
    ) -> None:
        self.differences: list[Difference] = []
        self.unset: list[Difference] = []
        self.visited: set[int] = set()
        self._own = own
        self._other = other
        self._is_one_process = is_one_process
        self._pending = deque[tuple[int, int, str, str]]()
        self._seen: set[tuple[int, int]] = set()
        for key, number in own.scopes.items():
            if key in other.scopes and (variables is None or key in variables.scopes):
                known = (variables or other).nodes[(variables or other).scopes[key]]
                self._compare_scope(number, other.nodes[other.scopes[key]], known)
            elif ":" not in key and key not in other.scopes:
                self.differences += self._list_late_data(number)
        while self._pending:
            self._compare_objects(*self._pending.popleft())

    def _compare_scope(self, number: int, other: Node, known: Node) -> None:
        node = self._own.nodes[number]
        self.visited.add(number)
        for name, end in node.edges.items():
            if name in other.edges and name in known.edges:
                self._compare_edge((number, name), other, "", "")
            else:
                self.unset.append(Difference(name, name, (number, name), Holder.NONE, self._describe(end), None))

    def _list_late_data(self, number: int) -> Iterator[Difference]:
        """Yield the variables of a module that the loop has imported. Nothing tells whether they have changed."""
        for name, end in self._own.nodes[number].edges.items():
            is_definition = isinstance(end, int) and self._own.nodes[end].role is Role.DEFINITION
            is_constant = name.rpartition(".")[2].isupper() and not isinstance(end, int)
            if not (is_definition or is_constant or end in EMPTY or (isinstance(end, int) and self._is_empty(end))):
                yield Difference(name, name, (number, name), Holder.NONE, self._describe(end), None)

    def _is_empty(self, number: int) -> bool:
        return all(end in EMPTY for end in self._own.nodes[number].edges.values())

    def _compare_objects(self, number: int, other_number: int, path: str, subject: str) -> None:
        node = self._own.nodes[number]
        other = self._other.nodes[other_number]
        self.visited.add(number)
        if node.role in (Role.UNIT, Role.ARRAY):
            subject = subject or path
        for name in node.edges | other.edges:
            is_optional = name == WHOLE or (name == VERSION and self._is_one_process)
            if not name.startswith("#") or (is_optional and name in node.edges and name in other.edges):
                self._compare_edge((number, name), other, path, subject)

    def _compare_edge(self, place: Place, other: Node, path: str, subject: str) -> None:
        number, name = place
        node = self._own.nodes[number]
        end = node.edges.get(name)
        other_end = other.edges.get(name)
        path += "" if name.startswith("#") else name
        holder = node.holders.get(name, node.holder)
        if isinstance(end, int):
            holder = self._own.nodes[end].holder or holder
        own_text = self._describe(end)
        other_text = f"<{self._other.nodes[other_end].kind}>" if isinstance(other_end, int) else other_end
        if isinstance(end, int) and isinstance(other_end, int) and own_text == other_text:
            if (end, other_end) not in self._seen:
                self._seen.add((end, other_end))
                self._pending.append((end, other_end, path, subject))
        elif not _is_same(own_text, other_text):
            is_other_data = node.role is Role.ARRAY and not _has_close_elements(node, other)
            difference = Difference(subject or path, path, place, holder, own_text, other_text, is_other_data)
            self.differences.append(difference)

    def _describe(self, end: int | str | None) -> str | None:
        return f"<{self._own.nodes[end].kind}>" if isinstance(end, int) else end


def _is_same(own: str | None, other: str | None) -> bool:
    if own in (other, UNREAD) or (own in EMPTY and other in EMPTY):
        return True
    if own is None or other is None:
        return False
    prefixes = {own[:2], other[:2]}
    if prefixes in ({NUMBER, MAYBE_CLOCK}, {TEXT, NUMBERED_TEXT}):  # these depend on the moment, too
        return own[2:] == other[2:]
    return prefixes == {MAYBE_CLOCK}


def _has_close_elements(own: Node, other: Node) -> bool:
    """Another kind of processor may round differently. A single element is often a port or a time."""
    first, second = (list(map(float, str(node.edges.get(ELEMENTS, "")).split())) for node in (own, other))
    if len(first) != len(second):
        return False
    pairs = zip(first, second, strict=True)
    return len(first) == 1 or all(math.isclose(a, b, rel_tol=1e-3, abs_tol=1e-5) or a != a for a, b in pairs)
