"""What Unity Catalog refuses and MLflow's own registry accepts.

Source: MLflow's clients in `mlflow/store/_unity_catalog/registry`, and the error messages of Databricks.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from ripieno.orchestrator.engine.storage.mlflow_uris import (
    DATABRICKS_CATALOG,
    OPEN_CATALOG,
    get_scheme,
    is_unity_catalog,
)

ARRAY_SCHEMA = "array_schema"
"""The key, in a model's flavor, of the inputs that its signature leaves out. Unity Catalog needs them there."""

TAG_LENGTH = 256
_LEVEL = r"[^./\x00-\x20\x7f]{1,255}"
_NAME = re.compile(rf"{_LEVEL}\.{_LEVEL}\.{_LEVEL}")
_RESERVED_IN_TAG_KEYS = re.compile(r"[.,\-=/: ]")


def describe_refused_name(registry: str, registered_as: str) -> str:
    """Return why this registry would refuse NAME or NAME@ALIAS, with the fix, or ""."""
    name, _, alias = registered_as.partition("@")
    if is_unity_catalog(registry) and not _NAME.fullmatch(name):
        why = f"Unity Catalog needs a name of the form CATALOG.SCHEMA.MODEL without spaces, not {name!r}"
        if get_scheme(registry) == DATABRICKS_CATALOG:
            return f"{why}. Change registered_as or, for the workspace's registry, set MLFLOW_REGISTRY_URI=databricks"
        return f"{why}. Change registered_as"
    if alias and get_scheme(registry) == OPEN_CATALOG:
        return f"the open-source Unity Catalog has no aliases. Remove @{alias} from registered_as"
    return ""


def adapt_tag_key(registry: str, key: str) -> str:
    """Return the key under which this registry accepts a tag: in Unity Catalog, `a.b` becomes `a_b`."""
    return _RESERVED_IN_TAG_KEYS.sub("_", key) if is_unity_catalog(registry) else key


def adapt_tags(registry: str, tags: Mapping[str, str]) -> dict[str, str]:
    """Return the tags of a model version as this registry accepts them."""
    length = TAG_LENGTH if is_unity_catalog(registry) else None
    return {adapt_tag_key(registry, key): value[:length] for key, value in tags.items()}
