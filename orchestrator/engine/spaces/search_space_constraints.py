"""Constraint expressions over a configuration, such as `model.width * batch_size <= 64`."""

from __future__ import annotations

import ast
import operator
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from itertools import pairwise
from typing import Any

OPERATORS: Mapping[type[ast.AST], Callable[..., Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: lambda left, right: _require_number(left) * _require_number(right),
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: lambda left, right: _require_number(left) % right,
    ast.USub: operator.neg,
    ast.Not: operator.not_,
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
    ast.In: lambda value, values: value in values,
    ast.NotIn: lambda value, values: value not in values,
}
ALLOWED = "parameter names, numbers, strings, lists, + - * / // %, comparisons, in, and, or, not"
UNKNOWN = object()
"""The value of an inactive parameter, and of an expression that depends on one."""


class ConstraintInvalid(ValueError):
    """An invalid constraint expression. The message is a predicate that follows the expression."""


def find_constraint_names(text: str) -> Iterator[str]:
    """Yield the parameter names in a constraint. Raises ConstraintInvalid."""
    yield from _find_names(_parse(text))


def find_compared_strings(text: str) -> Iterator[tuple[str, str]]:
    """Yield (parameter name, string) for each `==`, `!=` or `in [...]` of the two. Raises ConstraintInvalid."""
    for node in ast.walk(_parse(text)):
        if isinstance(node, ast.Compare) and len(node.ops) == 1:
            left, right = node.left, node.comparators[0]
            if isinstance(node.ops[0], ast.Eq | ast.NotEq):
                pairs = [(left, right), (right, left)]
            else:
                pairs = [(left, item) for item in getattr(right, "elts", ())]
            for name, value in pairs:
                if isinstance(value, ast.Constant) and isinstance(value.value, str):
                    yield ast.unparse(name), value.value


def satisfies(text: str, config: Mapping[str, Any]) -> bool:
    """Return True unless the configuration violates the constraint.

    A comparison with an inactive parameter is unknown. `and`, `or` and `not` follow three-valued logic, and an unknown
    result counts as satisfied, as in a SQL CHECK constraint.

    Raises:
        ConstraintInvalid: The expression is invalid.
        TypeError, ZeroDivisionError: The expression cannot be evaluated for these values.
    """
    result = _evaluate(_parse(text), config)
    return result is UNKNOWN or bool(result)


def evaluate_expression(text: str, config: Mapping[str, Any]) -> Any:
    """Return an expression's value, or None if it depends on an inactive parameter. Raises as `satisfies`."""
    result = _evaluate(_parse(text), config)
    return None if result is UNKNOWN else result


@cache
def _parse(text: str) -> ast.expr:
    try:
        tree = ast.parse(text.strip(), mode="eval").body
    except SyntaxError as error:
        raise ConstraintInvalid(f"cannot be parsed: {error.msg}") from None
    for node in ast.walk(tree):
        known = isinstance(
            node,
            ast.BoolOp | ast.BinOp | ast.UnaryOp | ast.Compare | ast.Constant | ast.List | ast.Tuple
            | ast.Name | ast.Attribute | ast.Load | ast.And | ast.Or,
        )  # fmt: skip
        if not known and type(node) not in OPERATORS:
            raise ConstraintInvalid(f"contains unsupported syntax ({type(node).__name__.lower()}). Allowed: {ALLOWED}")
        if isinstance(node, ast.Attribute) and not isinstance(node.value, ast.Attribute | ast.Name):
            raise ConstraintInvalid(f"contains unsupported syntax (attribute). Allowed: {ALLOWED}")
    return tree


def _find_names(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Attribute | ast.Name):
        yield ast.unparse(node)
    else:
        for below in ast.iter_child_nodes(node):
            yield from _find_names(below)


def _evaluate(node: ast.expr, config: Mapping[str, Any]) -> Any:
    match node:
        case ast.Constant():
            return node.value
        case ast.Attribute() | ast.Name():
            return config.get(ast.unparse(node), UNKNOWN)
        case ast.List(elts=parts) | ast.Tuple(elts=parts):
            return _apply(lambda *values: list(values), *(_evaluate(part, config) for part in parts))
        case ast.UnaryOp(op=op, operand=operand):
            return _apply(OPERATORS[type(op)], _evaluate(operand, config))
        case ast.BinOp(left=left, op=op, right=right):
            return _apply(OPERATORS[type(op)], _evaluate(left, config), _evaluate(right, config))
        case ast.BoolOp(op=op, values=parts):
            return _combine((_evaluate(part, config) for part in parts), decisive=isinstance(op, ast.Or))
        case ast.Compare(left=left, ops=ops, comparators=others):
            pairs = zip(ops, pairwise([_evaluate(part, config) for part in (left, *others)]), strict=True)
            return _combine((_apply(OPERATORS[type(op)], *pair) for op, pair in pairs), decisive=False)
    raise AssertionError(node)


def _require_number(value: Any) -> Any:
    if isinstance(value, str | list):  # repeating or padding it could exhaust the memory
        raise TypeError(f"* and % need numbers, not {value!r}")
    return value


def _apply(function: Callable[..., Any], *operands: Any) -> Any:
    return UNKNOWN if any(operand is UNKNOWN for operand in operands) else function(*operands)


def _combine(values: Iterator[Any], decisive: bool) -> Any:
    """Evaluate `or` (decided by a true value) or `and` (decided by a false one), with short-circuiting."""
    result: Any = not decisive
    for value in values:
        if value is UNKNOWN:
            result = UNKNOWN
        elif bool(value) == decisive:
            return decisive
    return result
