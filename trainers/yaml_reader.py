"""The one reader of YAML and JSON documents that users write, with limits on size, nesting and alias expansion."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import yaml

Keys: TypeAlias = tuple[str | int, ...]

MAX_BYTES = 200_000

MAX_VALUES = 10_000
"""Maximum number of values after expanding aliases."""

MAX_NESTING = 100
"""Maximum depth after expanding aliases."""

_NO_BREAK_SPACE = re.compile("(?:^ *|^ *-|^[^#\n]*?:)\N{NO-BREAK SPACE}", re.MULTILINE)
"""One in an indentation or after a key, as text that is copied from a web page has."""

BOOLEAN_WORDS = frozenset({"yes", "no", "on", "off"})
"""Booleans in YAML 1.1, but strings in YAML 1.2."""

EXACT = 2**53
"""Floats below this represent integers exactly."""


class UnreadableYaml(ValueError):
    """A document cannot be read. `problem` follows the file's name; `line` counts from 1, and is 0 for the file."""

    def __init__(self, problem: str, line: int = 0) -> None:
        super().__init__(problem, line)
        self.problem, self.line = " ".join(problem.split()), line

    def __str__(self) -> str:
        return f"{self.problem} (line {self.line})" if self.line else self.problem


class Duplicate(NamedTuple):
    """A key that a mapping has twice."""

    keys: Keys
    first_line: int
    line: int


@dataclass(slots=True)
class Document:
    """Parsed data, with the line of each key and list item in written order."""

    data: Any = None
    lines: dict[Keys, int] = field(default_factory=dict)
    duplicates: list[Duplicate] = field(default_factory=list)
    bare_words: list[Keys] = field(default_factory=list)  # the unquoted `BOOLEAN_WORDS`


def load_yaml(file: Path, *, as_pyyaml: bool = False) -> Any:
    """Return the data of a YAML or JSON file. Of duplicate keys, the last wins.

    Args:
        file: The file, in UTF-8.
        as_pyyaml: Read scalars as tools that use PyYAML's defaults do, such as `no` and `off` as false.

    Raises:
        UnreadableYaml: The file cannot be read, is not YAML, or exceeds a limit.
    """
    return parse_yaml(read_text(file), as_pyyaml=as_pyyaml).data


def read_text(file: Path) -> str:
    """Read a UTF-8 file of at most `MAX_BYTES`. Raises `UnreadableYaml`, with any `OSError` as its cause."""
    try:
        with file.open("rb") as opened:
            content = opened.read(MAX_BYTES + 1)
        if len(content) <= MAX_BYTES:
            return content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise UnreadableYaml(f"is not valid UTF-8 in line {line}; save it with that encoding") from None
    except (OSError, ValueError) as error:
        raise UnreadableYaml(f"cannot be read: {getattr(error, 'strerror', None) or error}") from error
    raise UnreadableYaml(f"is larger than the maximum of {MAX_BYTES:,} bytes")


def parse_yaml(
    text: str, *, as_pyyaml: bool = False, verbatim: Callable[[Keys], bool] = lambda keys: False
) -> Document:
    """Parse YAML or JSON text; see `load_yaml`. The YAML lists whose path `verbatim` accepts hold only strings."""
    document = Document()
    is_json, value = _parse_json(text)
    try:
        loader = (_PyYamlLoader if as_pyyaml else _Loader)(text.replace("\t", " ") if is_json else text)
        root = loader.get_single_node()
        if root is None:
            return document
        document.lines[()] = root.start_mark.line + 1
        size, depth = _visit(root, (), document, {}, verbatim)
        if size <= MAX_VALUES and depth <= MAX_NESTING:
            document.data = value if is_json else _construct(loader, root)
            return document
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        if found := _NO_BREAK_SPACE.search(text):
            line = text.count("\n", 0, found.start()) + 1
            raise UnreadableYaml("has a no-break space (U+00A0), which YAML does not take for a space", line) from None
        raise UnreadableYaml(f"is not valid YAML: {error.problem}", line) from None
    except (yaml.YAMLError, ValueError) as error:
        raise UnreadableYaml(f"is not valid YAML: {getattr(error, 'reason', error)}", 1) from None
    except RecursionError:
        size = 0
    if size > MAX_VALUES:
        raise UnreadableYaml(f"has more than {MAX_VALUES:,} values after expanding aliases", 1)
    raise UnreadableYaml(f"is nested deeper than {MAX_NESTING} levels", 1)


class _Loader(yaml.SafeLoader):
    """Safe loader with YAML 1.2 scalars: 1e-3 is a number, `no` and 2025-01-01 are strings, 010 is not octal."""

    yaml_implicit_resolvers = {}  # noqa: RUF012 - PyYAML declares it this way


_NUMBER = r"[-+]?(?:[0-9][0-9_]*\.[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?|[-+]?[0-9]+[eE][-+]?[0-9]+"
for _tag, _pattern, _first in [
    ("null", r"~|null|Null|NULL|", ["~", "n", "N", ""]),
    ("bool", r"true|True|TRUE|false|False|FALSE", list("tTfF")),
    ("int", r"[-+]?(?:0|[1-9][0-9_]*)|0x[0-9a-fA-F]+", list("-+0123456789")),
    ("float", rf"{_NUMBER}|[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN)", list("-+.0123456789")),
    ("merge", r"<<", ["<"]),
]:
    _Loader.add_implicit_resolver(f"tag:yaml.org,2002:{_tag}", re.compile(rf"^(?:{_pattern})$"), _first)


def _parse_number(text: str) -> int | float:
    """Parse a float. An integral value in exponent notation (1e2, 2.5e3) becomes an int; 100.0 stays a float."""
    value = float(text.replace("_", ""))
    return int(value) if "e" in text.lower() and value.is_integer() and abs(value) < EXACT else value


def _construct_float(loader: yaml.SafeLoader, node: yaml.ScalarNode) -> int | float:
    is_special = node.value.lower().endswith(("inf", "nan")) or ":" in node.value  # float() rejects .inf and 1:30.5
    return loader.construct_yaml_float(node) if is_special else _parse_number(node.value)


_Loader.add_constructor("tag:yaml.org,2002:float", _construct_float)


class _PyYamlLoader(_Loader):
    """PyYAML's own scalars: `no` is false, 010 is octal. Its users read 1e-3 as a number later, and need no dates."""

    yaml_implicit_resolvers = {  # noqa: RUF012 - PyYAML declares it this way
        first: [(tag, pattern) for tag, pattern in resolvers if not tag.endswith(("timestamp", "value"))]
        for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }


_PyYamlLoader.add_implicit_resolver("tag:yaml.org,2002:float", re.compile(rf"^(?:{_NUMBER})$"), list("-+.0123456789"))


def _parse_json(text: str) -> tuple[bool, Any]:
    """Return whether the text is a JSON object or array, and its value.

    PyYAML supplies line numbers, but rejects tabs between tokens and does not join escaped surrogate pairs.
    """
    try:
        return text.lstrip()[:1] in ("{", "["), json.loads(text, parse_float=_parse_number)
    except ValueError, RecursionError:
        return False, None


def _construct(loader: yaml.SafeLoader, root: yaml.Node) -> Any:
    """Construct the document, turning PyYAML's various errors for a mismatched tag into `yaml.YAMLError`."""
    try:
        return loader.construct_document(root)
    except yaml.YAMLError, RecursionError:
        raise
    except Exception as error:
        raise yaml.YAMLError(f"a value does not fit its tag ({type(error).__name__}: {error})") from error


def _visit(
    node: yaml.Node,
    keys: Keys,
    document: Document,
    seen: dict[int, tuple[float, int]],
    verbatim: Callable[[Keys], bool],
) -> tuple[float, int]:
    """Record the lines below a node, and return its size and depth with aliases expanded. A cycle has infinite size.

    A node reached again through an alias keeps its first lines.
    """
    if id(node) in seen:
        return seen[id(node)]
    seen[id(node)] = math.inf, 0
    children: list[tuple[float, int]] = []
    lines = document.lines
    if isinstance(node, yaml.ScalarNode) and node.style is None and node.value.lower() in BOOLEAN_WORDS:
        document.bare_words.append(keys)
    if isinstance(node, yaml.SequenceNode):
        for number, item in enumerate(node.value):
            lines[*keys, number] = item.start_mark.line + 1
            children.append(_visit(item, (*keys, number), document, seen, verbatim))
            if isinstance(item, yaml.ScalarNode) and verbatim(keys):  # a copy, since an alias may refer to the item
                node.value[number] = yaml.ScalarNode("tag:yaml.org,2002:str", item.value, item.start_mark)
    elif isinstance(node, yaml.MappingNode):
        written: dict[str, int] = {}
        for key, value in node.value:
            if not isinstance(key, yaml.ScalarNode):
                raise yaml.MarkedYAMLError(problem="a key cannot be a list or a mapping", problem_mark=key.start_mark)
            inner, line = (*keys, key.value), key.start_mark.line + 1
            if key.value in written and key.value != "<<":
                document.duplicates.append(Duplicate(inner, written[key.value], line))
            lines.pop(inner, None)
            lines[inner] = written[key.value] = line
            children.append(_visit(value, inner, document, seen, verbatim))
    seen[id(node)] = 1 + sum(size for size, _ in children), 1 + max((depth for _, depth in children), default=0)
    return seen[id(node)]
