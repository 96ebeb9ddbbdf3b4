"""The search for a model's weights in a checkpoint of any layout."""

from __future__ import annotations

import pickle
from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from textwrap import shorten
from typing import Any, NamedTuple

from torch import Tensor

from ripieno.trainers.merging.errors import SourceInvalid
from ripieno.trainers.merging.io.checkpoint_reader import CONFIG_FILE, INDEX, PICKLED, SINGLE
from ripieno.trainers.merging.io.safe_unpickling import Placeholder, load_tensors_only
from ripieno.trainers.merging.io.torch_checkpoint_reader import STATE_DICT_KEYS, ZIP_MAGIC

MAX_DEPTH = 4
MAX_LISTED = 8
MAX_ERROR_CHARS = 160
TORCH_SUFFIXES = (".pt", ".pth", ".ckpt")
"""Suffixes of the files that are reported, instead of skipped, if they cannot be read."""

DEFAULT_KEYS = [key for outer in STATE_DICT_KEYS for key in (outer, *(f"{outer}.{inner}" for inner in STATE_DICT_KEYS))]
"""The keys that a file's model is taken from, in the order in which `TorchFile` tries them."""


class StoredWeights(NamedTuple):
    """A state dict in a checkpoint.

    Attributes:
        file: `path` relative to the checkpoint.
        key: The keys and indices that lead to it in a pickle, joined by dots.
        tensors: None if `open_source` reads `path` as it is.
        problem: The reason why it cannot be read, or "".
    """

    path: Path
    file: str
    key: str = ""
    tensors: Mapping[str, Tensor] | None = None
    problem: str = ""

    @property
    def label(self) -> str:
        return f"{self.file}:{self.key}" if self.key else self.file

    def matches(self, pattern: str) -> bool:
        return any(text == pattern or fnmatchcase(text, pattern) for text in (self.label, self.file, self.key))


def choose_weights(
    name: str, checkpoint: Path, found: list[StoredWeights], pattern: str | None, *, for_merge: bool
) -> StoredWeights:
    """Return a checkpoint's only state dict, the one that matches `merge.weights_in`, or a file's usual one.

    Args:
        found: The result of `list_weights`.
        for_merge: The user can set `merge.weights_in`.
    Raises:
        SourceInvalid: There are none or several.
    """
    if not found:
        raise SourceInvalid(
            name,
            f"{checkpoint} has no state dict; save model.state_dict() there, or report it as the trial's checkpoint",
        )
    chosen = found
    if pattern is not None:
        submodules = (part for weights in found for part in _split_submodules(weights))
        chosen = [weights for weights in found if weights.label == pattern]
        chosen = chosen or [weights for weights in found if weights.matches(pattern)]
        chosen = chosen or [part for part in submodules if part.matches(pattern)]
    elif checkpoint.is_file():
        chosen = [weights for key in DEFAULT_KEYS for weights in found if weights.key == key][:1] or found
    if len(chosen) != 1:
        labels = [weights.label + (" (unreadable)" if weights.problem else "") for weights in chosen or found]
        listed = ", ".join(labels[:MAX_LISTED]) + (", …" if len(labels) > MAX_LISTED else "")
        problem = "has several state dicts" if chosen else f"has no state dict that matches {pattern!r}"
        fix = "set merge.weights_in to one of" if for_merge else "name a file that holds only one of"
        raise SourceInvalid(name, f"{checkpoint} {problem}; {fix}: {listed}")
    if chosen[0].problem:
        raise SourceInvalid(
            name, f"{chosen[0].label} in {checkpoint if checkpoint.is_dir() else checkpoint.parent} {chosen[0].problem}"
        )
    return chosen[0]


def list_weights(checkpoint: Path) -> list[StoredWeights]:
    """List the state dicts in a file, or in a folder and its subfolders. Cost: loads every pickle."""
    return [*_walk_files(checkpoint, checkpoint if checkpoint.is_dir() else checkpoint.parent, MAX_DEPTH)]


def is_pickle(path: Path) -> bool:
    """Return whether a path is a file that starts like those of `torch.save` and `pickle.dump`."""
    if not path.is_file() or path.suffix == ".safetensors":
        return False
    with path.open("rb") as stream:
        return stream.read(len(ZIP_MAGIC)).startswith((ZIP_MAGIC, pickle.PROTO))


def _walk_files(path: Path, root: Path, depth: int) -> Iterator[StoredWeights]:
    whole = StoredWeights(path, str(path.relative_to(root)))
    if path.suffix == ".safetensors" or is_pretrained(path):
        yield whole
    elif path.is_dir():
        for child in sorted(path.iterdir()) if depth else ():
            yield from _walk_files(child, root, depth - 1)
    elif path.is_file() and (path.suffix in TORCH_SUFFIXES or is_pickle(path)):
        try:
            loaded = load_tensors_only(path)
        except Exception as error:  # torch and pickle raise many kinds
            if path.suffix in (*TORCH_SUFFIXES, ".bin", ".tar"):
                detail = shorten(f"{type(error).__name__}: {error}", MAX_ERROR_CHARS)
                yield whole._replace(problem=f"cannot be read ({detail}); save model.state_dict() with torch.save")
            return
        yield from _walk_values(loaded, whole, ())


def is_pretrained(folder: Path) -> bool:
    """Return whether a folder is one model, as `save_pretrained` writes it."""
    has_index = any((folder / name).is_file() for name in (INDEX, f"{PICKLED}.index.json"))
    has_weights = any((folder / name).is_file() for name in (SINGLE, PICKLED))
    return has_index or (has_weights and (folder / CONFIG_FILE).is_file())


def _walk_values(value: Any, file: StoredWeights, keys: tuple[str, ...]) -> Iterator[StoredWeights]:
    """Yield the models in a loaded value. Unreadable ones count, so that no other is taken in their place."""
    here = file._replace(key=".".join(keys))
    if isinstance(value, Placeholder) and not value.entries and _holds_module(value):
        yield here._replace(problem="is a pickled module, and loading it would run its code; save model.state_dict()")
        return
    entries = _get_entries(value)
    if "param_groups" in entries:  # an optimizer's state
        return
    tensors = {name: item for name, item in entries.items() if isinstance(name, str) and isinstance(item, Tensor)}
    others = {str(name): item for name, item in entries.items() if name not in tensors}
    has_weights = any(tensor.is_floating_point() and tensor.dim() for tensor in tensors.values())  # not scores or RNGs
    if unreadable := [name for name, item in others.items() if _is_unreadable_state(name, item)]:
        yield here._replace(problem=f"has the entry {unreadable[0]}, which is no plain tensor; save it as one")
    elif has_weights and (not others or here.key in STATE_DICT_KEYS or any(map(_is_state_name, tensors))):
        yield here._replace(tensors=tensors)
    for key, item in others.items() if len(keys) < MAX_DEPTH else ():
        yield from _walk_values(item, file, (*keys, key))


def _get_entries(value: Any) -> Mapping[Any, Any]:
    if isinstance(value, Placeholder):
        return value.entries
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    return value if isinstance(value, dict) else {}


def _is_state_name(name: str) -> bool:
    """Return whether a key looks like one of `Module.state_dict`, unlike `epoch`."""
    return "." in name or name in ("weight", "bias")


def _is_unreadable_state(name: str, value: Any) -> bool:
    """Return whether a value that is no tensor belongs to a model: its extra state, or a tensor of an unknown kind."""
    is_tensor = isinstance(value, Placeholder) and "._rebuild_" in value.name
    return name.rpartition(".")[2] == "_extra_state" or (is_tensor and _is_state_name(name))


def _holds_module(value: Placeholder) -> bool:
    """Return whether an object is or contains a module with parameters, unlike an optimizer or a loss."""
    pending: list[Any] = [value]
    seen: set[int] = set()
    while pending:
        item = pending.pop()
        if id(item) in seen:
            continue
        seen.add(id(item))
        entries = _get_entries(item.state if isinstance(item, Placeholder) else item)
        if _get_entries(entries.get("_parameters")):
            return True
        pending.extend(entries.values())
    return False


def _split_submodules(weights: StoredWeights) -> Iterator[StoredWeights]:
    """Yield the state dict of each direct submodule, such as the networks in a LightningModule."""
    parts: dict[str, dict[str, Tensor]] = {}
    for name, tensor in (weights.tensors or {}).items():
        submodule, _, rest = name.partition(".")
        if rest:
            parts.setdefault(submodule, {})[rest] = tensor
    for submodule, tensors in parts.items():
        yield weights._replace(key=f"{weights.key}.{submodule}".removeprefix("."), tensors=tensors)
