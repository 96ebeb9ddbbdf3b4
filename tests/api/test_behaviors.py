"""Only the table of behaviors knows what a behavior version means, and the source asks it by name."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from ripieno._shared import behaviors
from ripieno._shared.behaviors import BEHAVIOR, FIRST_BEHAVIOR

ROOT = Path(__file__).parents[2]
TABLE = ROOT / "ripieno" / "behaviors.py"
CHANGES = {
    name: change
    for name, change in vars(behaviors).items()
    if callable(change) and name.islower() and not name.startswith("_")
}


@cache
def parse_sources() -> dict[str, ast.Module]:
    """Parse the source files that mention a behavior, except the table."""
    folders = ("cluster", "orchestrator", "ripieno", "trainers")
    files = {file.resolve() for folder in folders for file in (ROOT / folder).rglob("*.py")} - {TABLE.resolve()}
    texts = {str(file): file.read_text(encoding="utf-8") for file in files}
    return {name: ast.parse(text) for name, text in texts.items() if "behavior" in text.lower()}


def is_behavior(node: ast.AST) -> bool:
    """Return whether an expression is a behavior version, such as `spec.behavior`, `data["behavior"]` or a constant."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
            return name.lower().endswith("behavior")
        case ast.Call(func=ast.Attribute(attr="get"), args=[ast.Constant(value="behavior"), *_]):
            return True
    return False


def has_number(node: ast.AST) -> bool:
    return any(isinstance(part, ast.Constant) and type(part.value) in (int, float) for part in ast.walk(node))


def find_numbered_uses(tree: ast.AST) -> Iterator[int]:
    """Yield the lines that compare a behavior with a number, compute with both, or match on a behavior."""
    for node in ast.walk(tree):
        match node:
            case ast.Compare(left=left, comparators=others):
                operands = [left, *others]
            case ast.BinOp(left=left, right=right):
                operands = [left, right]
            case ast.Match(subject=subject, cases=cases):
                operands = [subject, *(case.pattern for case in cases)]
            case _:
                continue
        if any(map(is_behavior, operands)) and any(has_number(each) for each in operands if not is_behavior(each)):
            yield node.lineno


def get_change_name(node: ast.AST) -> str | None:
    match node:
        case ast.Attribute(value=ast.Name(id="behaviors"), attr=name) if name in CHANGES:
            return name
    return None


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("spec.behavior >= 3", True),
        ("2 < task._compute.behavior", True),
        ("behavior in (1, 2)", True),
        ("data['behavior'] == 3", True),
        ("data.get('behavior', FIRST_BEHAVIOR) != 1", True),
        ("spec.behavior < BEHAVIOR - 1", True),
        ("bool(spec.behavior - 1)", True),
        ("match spec.behavior:\n case 3: pass", True),
        ("data['behavior'] > BEHAVIOR", False),
        ("behaviors.grants_leases(spec.behavior) and workers > 1", False),
    ],
)
def test_a_behavior_beside_a_number_is_found(source: str, is_found: bool) -> None:
    assert bool(list(find_numbered_uses(ast.parse(source)))) == is_found


@pytest.mark.slow
def test_no_source_compares_a_behavior_with_a_number() -> None:
    assert [f"{file}:{line}" for file, tree in parse_sources().items() for line in find_numbered_uses(tree)] == []


def test_every_change_is_asked_for() -> None:
    used = {get_change_name(node) for tree in parse_sources().values() for node in ast.walk(tree)}
    assert used - {None} == CHANGES.keys()


def test_a_change_is_always_called() -> None:
    """A change that is not called with a version would count as true."""
    uncalled = []
    for file, tree in parse_sources().items():
        called = {node.func for node in ast.walk(tree) if isinstance(node, ast.Call)}
        mentions = (node for node in ast.walk(tree) if isinstance(node, ast.Attribute) and get_change_name(node))
        uncalled += [f"{file}:{node.lineno}" for node in mentions if node not in called]
    assert uncalled == []


def test_every_change_belongs_to_a_known_version_after_the_first() -> None:
    assert [name for name, change in CHANGES.items() if change(FIRST_BEHAVIOR)] == []
    assert [name for name, change in CHANGES.items() if not any(map(change, range(BEHAVIOR + 1)))] == []
