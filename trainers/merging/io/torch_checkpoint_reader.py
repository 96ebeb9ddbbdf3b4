"""A torch.save file as a merge source, loaded with weights_only=True."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from ripieno.trainers.merging.errors import SourceInvalid
from ripieno.trainers.merging.source_model_interface import Header, get_headers

ZIP_MAGIC = b"PK\x03\x04"
STATE_DICT_KEYS = ("state_dict", "model_state_dict", "model")
"""Keys under which training checkpoints, including Lightning's, store the model. They may be nested."""


class TorchFile:
    """A state_dict, or a checkpoint that contains one.

    Raises:
        SourceInvalid: The file contains arbitrary pickled objects, or no state_dict.
    """

    def __init__(self, name: str, path: Path) -> None:
        self._name, self._path = name, path
        try:
            found: Any = torch.load(path, map_location="cpu", weights_only=True, mmap=True)
        except Exception as error:  # torch raises many kinds
            description = "a zip archive that torch.load cannot read with weights_only=True"
            raise SourceInvalid(
                name, f"{path} is {description}; save its tensors with safetensors' save_file"
            ) from error
        tensors = next(filter(_is_state_dict, _iter_candidates(found)), None)
        if tensors is None:
            raise SourceInvalid(
                name,
                f"{path} has no state_dict at the top level or under {' or '.join(STATE_DICT_KEYS)}; "
                "save model.state_dict() to the file",
            )
        self._tensors: Mapping[str, Tensor] = tensors

    @property
    def name(self) -> str:
        return self._name

    @property
    def headers(self) -> Mapping[str, Header]:
        return get_headers(self._tensors)

    @property
    def files(self) -> tuple[Path, ...]:
        return (self._path,)

    def tensor(self, name: str) -> Tensor:
        return self._tensors[name].detach()


def _iter_candidates(found: Any, depth: int = 2) -> Iterator[Any]:
    """Yield the objects that could be the state_dict."""
    yield found
    if depth and isinstance(found, dict):
        for key in STATE_DICT_KEYS:
            yield from _iter_candidates(found.get(key), depth - 1)


def _is_state_dict(found: object) -> bool:
    return isinstance(found, dict) and bool(found) and all(isinstance(value, Tensor) for value in found.values())
