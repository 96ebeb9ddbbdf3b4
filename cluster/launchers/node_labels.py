"""Node selection by Ray labels (`ray start --labels`)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

GPU_TYPE = "ray.io/accelerator-type"
"""Ray's label for a node's GPU type, such as H100."""

NODE_ID = "ray.io/node-id"
"""Ray's label for a node's unique id."""

NOT_IN_PREFIX, NOT_IN_SUFFIX = "!in(", ")"


def exclude_values(values: Iterable[str]) -> str:
    """Return a selector that matches a missing label, or any value but these."""
    return f"{NOT_IN_PREFIX}{','.join(sorted(values))}{NOT_IN_SUFFIX}"


def format_labels(labels: Mapping[str, str]) -> str:
    return ", ".join(f"{name}={value}" for name, value in labels.items())


def matches_labels(labels: Mapping[str, str], selectors: Mapping[str, str]) -> bool:
    """Return whether a node's labels match all selectors. A selector is a value or the result of `exclude_values`."""
    return all(
        labels.get(name) not in value.removeprefix(NOT_IN_PREFIX).removesuffix(NOT_IN_SUFFIX).split(",")
        if value.startswith(NOT_IN_PREFIX)
        else labels.get(name) == value
        for name, value in selectors.items()
    )
