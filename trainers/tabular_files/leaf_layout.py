"""The JSON layout of LEAF's federated datasets, in which samples are grouped by user."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pyarrow as pa

from ripieno._shared.warning_kinds import Warn
from ripieno.trainers.errors import DataInvalid

LEAF_COLUMNS = ("users", "x", "y")


def is_leaf(document: Mapping[str, Any]) -> bool:
    return isinstance(document.get("users"), list) and isinstance(document.get("user_data"), dict)


def iterate_leaf_records(document: Mapping[str, Any], file: Path) -> Iterator[dict[str, Any]]:
    """Yield one record per sample, with `users`, `hierarchies` if given, `x` and `y`.

    Raises:
        DataInvalid: The parts of the file disagree about the users or their numbers of samples.
    """
    users, data = [str(user) for user in document["users"]], document["user_data"]
    listed = Counter(users)
    for user in (*users, *data):
        if listed[user] != 1:
            raise DataInvalid(str(file), f"user {user!r} is in `users` {listed[user]} times. List each user once")
    counts, groups = document.get("num_samples"), document.get("hierarchies")
    for name, values in (("num_samples", counts), ("hierarchies", groups)):
        if values and not (isinstance(values, list) and len(values) == len(users)):
            raise DataInvalid(str(file), f"`{name}` must be a list with one entry for each of the {len(users):,} users")
    for number, user in enumerate(users):
        own = data.get(user)
        if not (isinstance(own, dict) and all(isinstance(own.get(name), list) for name in "xy")):
            raise DataInvalid(str(file), f'user {user!r} needs an entry {{"x": […], "y": […]}} in `user_data`')
        sizes = {"x": len(own["x"]), "y": len(own["y"]), **({"num_samples": counts[number]} if counts else {})}
        if any(size != sizes["x"] for size in sizes.values()):
            found = ", ".join(f"{size!r} in `{name}`" for name, size in sizes.items())
            raise DataInvalid(str(file), f"user {user!r} has different numbers of samples: {found}. Make them equal")
        shared = {"users": user, **({"hierarchies": groups[number]} if groups else {})}
        yield from ({**shared, "x": x, "y": y} for x, y in zip(own["x"], own["y"], strict=True))
    if empty := [user for user in users if not data[user]["x"]]:
        Warn.UNUSED.log(
            "warning: %s: %d of its users, such as %r, have no samples and are skipped.", file, len(empty), empty[0]
        )


def narrow_floats(kind: Any) -> Any:
    """Replace float64 by float32, which models expect, in an Arrow type and its nested lists."""
    if pa.types.is_list(kind):
        return pa.list_(narrow_floats(kind.value_type))
    return pa.float32() if kind == pa.float64() else kind
