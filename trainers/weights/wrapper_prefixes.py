"""The prefixes that wrappers such as DistributedDataParallel and torch.compile add to tensor names."""

from __future__ import annotations

from collections.abc import Collection


def strip_wrappers(names: Collection[str]) -> dict[str, str]:
    """Map each name to its form without `_orig_mod.`, and without a leading `module.` that all names have."""
    plain = {name: f".{name}".replace("._orig_mod.", ".")[1:] for name in names}
    if all(short.startswith("module.") for short in plain.values()):
        return {name: short.removeprefix("module.") for name, short in plain.items()}
    return plain


def match_wrapped_names(stored: Collection[str], own: Collection[str]) -> dict[str, str]:
    """Map a model's `own` names to a checkpoint's, if one of the two only wraps the other. Otherwise return {}."""
    by_plain = {plain: name for name, plain in strip_wrappers(stored).items()}
    own_by_plain = {plain: name for name, plain in strip_wrappers(own).items()}
    if not own or len(by_plain) != len(own):
        return {}
    first = min(by_plain)
    own_first = min(own_by_plain)
    added = first.removesuffix(own_first) if first.endswith(f".{own_first}") else ""
    removed = own_first.removesuffix(first) if own_first.endswith(f".{first}") else ""
    expected = {name: added + plain.removeprefix(removed) for plain, name in own_by_plain.items()}
    if set(expected.values()) != by_plain.keys():
        return {}
    return {name: by_plain[plain] for name, plain in expected.items()}
