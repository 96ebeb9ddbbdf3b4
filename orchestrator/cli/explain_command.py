"""`ripieno explain`: a spec key's description, allowed values, default and subkeys."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

import yaml
from rich.console import Group, RenderableType
from rich.text import Text

from ripieno.orchestrator.cli.new_project import FILES, TASKS, list_specs
from ripieno.orchestrator.cli.run_output_formatting import render_pairs
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.spec.json_schema_lookup import (
    describe_allowed,
    find_key,
    find_similar_key,
    format_default,
    get_description,
    list_child_keys,
    list_enum_values,
    suggest_key,
)
from ripieno.orchestrator.spec.validation_errors import Keys, format_keys
from ripieno.orchestrator.text_formatting import format_suggestion

METHOD_KEYS: tuple[Keys, ...] = (("merge", "method"), ("compress", "method"))


class NoSuchKey(BadInput):
    """The key is not in the spec's schema. `suggestion` is a similar key, or ""."""

    def __init__(self, key: str, suggestion: str) -> None:
        super().__init__(key, suggestion)
        self.key, self.suggestion = key, suggestion

    def __str__(self) -> str:
        hint = (
            format_suggestion(self.suggestion) if self.suggestion else "; `ripieno explain` lists the top-level keys."
        )
        return f"unknown spec key {self.key!r}{hint}"


def resolve_key(name: str) -> Keys:
    """Resolve a dotted key, or its last part, to a key path. "" is the whole spec. Raises NoSuchKey."""
    keys: Keys = tuple(name.split(".")) if name else ()
    if keys[:2] in METHOD_KEYS:
        return keys[:2]
    if not keys or keys[-1] in list_child_keys(keys[:-1]):
        return keys
    known = find_key(name)
    if known is None:
        raise NoSuchKey(name, suggest_key(keys) or find_similar_key(str(keys[-1])))
    return known


def render_explanation(keys: Keys) -> RenderableType:
    """Render the description of an existing key, or of the whole spec if `keys` is empty."""
    inner = render_pairs(
        _list_methods(keys[0])
        if keys in METHOD_KEYS
        else ((name, get_description((*keys, name))) for name in list_child_keys(keys))
    )
    if not keys:
        return inner
    head = Text.assemble((format_keys(keys), "bold"), f"  {get_description(keys)}")
    return Group(head, "", render_pairs(list_key_facts(keys)), "", inner)


def _list_methods(verb: object) -> Iterator[tuple[str, str]]:
    """Yield each method of a verb with its options and source. The schema omits them, to avoid importing torch."""
    from ripieno.trainers.merging.method_registry import RECIPES
    from ripieno.trainers.model_compression.method_registry import METHODS

    for name, recipe in (RECIPES if verb == "merge" else METHODS).items():
        yield name, "; ".join(filter(None, (", ".join(recipe.schema), recipe.source)))


def list_key_facts(keys: Keys) -> Iterator[tuple[str, str]]:
    """Yield the key's allowed values, its default and an example."""
    yield "allowed", describe_allowed(keys, whole_range=True)
    yield "default", format_default(keys) or "none (required)"
    if example := _find_example(keys):
        yield "example", f"--set {shlex.quote(f'{format_keys(keys)}={example}')}"


def _find_example(keys: Keys) -> str:
    """Return an example value as YAML: a template's value, else a non-default choice, else the default, else ""."""
    for template in TASKS:
        value = yaml.safe_load((FILES / list_specs(template)[0]).read_text(encoding="utf-8"))
        for key in keys:
            value = value.get(key) if isinstance(value, dict) else None
        if value is not None:
            return yaml.safe_dump(value, default_flow_style=True, sort_keys=False, width=1000).partition("\n")[0]
    default = "" if format_default(keys) == "null" else format_default(keys)
    return next((word for word in list_enum_values(keys) if word != default.strip('"')), default)
