"""Rejection of URIs in the arguments and options that take paths, for all commands."""

from __future__ import annotations

from pathlib import Path
from typing import Any, get_args, get_type_hints

from ripieno._shared.uri_detection import (
    COPY_FIX,
    STATE_FIX,
    describe_database_uri,
    describe_mistyped_uri,
    describe_model_uri,
    describe_uri,
)
from ripieno.orchestrator.errors import BadInput


def check_path_parameters(context: Any) -> None:
    """Raise BadInput if a parameter of the parsed command has a URI that it does not support."""
    for parameter in context.command.params:
        given = context.params.get(parameter.name)
        for value in map(str, given if isinstance(given, list | tuple) else [given]):
            if (":" in value or "//" in value) and (why := _describe_problem(context.command, parameter, value)):
                name = parameter.opts[0] if parameter.opts[0].startswith("-") else parameter.metavar
                raise BadInput(f"{name}{f' (or {parameter.envvar})' if parameter.envvar else ''} {why}.")


def _describe_problem(command: Any, parameter: Any, value: str) -> str:
    if _has_path(get_type_hints(command.callback).get(parameter.name)):  # typer's own types differ between versions
        return describe_uri(value, STATE_FIX if parameter.name == "state" else COPY_FIX)
    if parameter.metavar in ("URI", "URL"):
        return describe_mistyped_uri(value) if parameter.name == "storage" else describe_database_uri(value)
    if parameter.metavar in ("MODEL", "METHOD"):
        return describe_model_uri(value)
    if parameter.metavar in ("RUN", "RUN…") and describe_model_uri(value):
        return f"must name a run, not a URI. {STATE_FIX}"
    return ""


def _has_path(annotation: object) -> bool:
    return annotation is Path or any(map(_has_path, get_args(annotation)))
