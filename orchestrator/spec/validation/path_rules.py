"""Rejection of URIs in the keys that take paths. It applies to new specs only, so that stored runs still resume."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial

from pydantic import BaseModel

from ripieno._shared.uri_detection import (
    STATE_FIX,
    describe_database_uri,
    describe_mistyped_uri,
    describe_model_uri,
    describe_uri,
)
from ripieno.orchestrator.spec.top_level_schema import VERBS
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, reject

PATH_KEYS: Mapping[str, Callable[[str], str]] = {
    "state": partial(describe_uri, fix=STATE_FIX),
    "storage": describe_mistyped_uri,
    "tracking.uri": describe_database_uri,
    "tracking.registry_uri": describe_database_uri,
    "serve.certificates": describe_uri,
    "predict.files": describe_uri,
    **{f"merge.{key}": describe_model_uri for key in ("sources", "sources.path", "base", "base.path")},
    **{f"{verb}.start": describe_model_uri for verb in VERBS},
}


def validate_paths(value: object, keys: Keys = ()) -> Iterator[Violation]:
    """Yield an error for each unsupported URI in a spec, or in its part at `keys`."""
    if isinstance(value, BaseModel | list | tuple):
        for key, inner in vars(value).items() if isinstance(value, BaseModel) else enumerate(value):
            yield from validate_paths(inner, (*keys, key))
    elif isinstance(value, str):
        name = ".".join(key for key in keys if isinstance(key, str)).removeprefix("then.")
        if name in PATH_KEYS and (why := PATH_KEYS[name](value)):
            yield reject(keys, f"{why}.")
