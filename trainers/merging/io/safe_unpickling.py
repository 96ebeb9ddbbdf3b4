"""Loading of the tensors and containers in a pickled checkpoint, without importing or calling anything else."""

from __future__ import annotations

import io
import pickle
from collections import OrderedDict
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from ripieno.trainers.merging.io.torch_checkpoint_reader import ZIP_MAGIC


def load_tensors_only(file: Path) -> Any:
    """Load a file of `torch.save` or `pickle.dump` onto the CPU. Other objects become empty placeholders.

    Raises:
        Exception: Any error of torch or pickle, if the file is damaged or of another format.
    """
    with file.open("rb") as stream:
        if stream.read(len(ZIP_MAGIC)) == ZIP_MAGIC:
            names = torch.serialization.get_unsafe_globals_in_checkpoint(file)
            with torch.serialization.safe_globals([(_make_placeholder(name), name) for name in names]):
                return torch.load(file, map_location="cpu", weights_only=True, mmap=True)
        stream.seek(0)
        loaded = _TensorUnpickler(stream).load()
    if isinstance(loaded, int):  # the magic number of torch.save's format before torch 1.6
        return torch.load(file, map_location="cpu", weights_only=True)
    return loaded


def _make_placeholder(name: str) -> type:
    """Return a class that accepts and discards the state of the class or function with this name."""

    class Placeholder:
        def __new__(cls, *args: Any, **kwargs: Any) -> Any:
            if name == "builtins.getattr":  # a method or nested class, which the pickle may go on to call
                return cls
            is_mapping = name.lower().endswith("dict")  # torch sets items only on plain dicts
            return OrderedDict() if is_mapping else super().__new__(cls)

        def _discard(self, *args: Any) -> None:
            return

        __setstate__ = _discard
        __setitem__ = _discard
        __call__ = _discard
        extend = _discard

    return Placeholder


class _TensorUnpickler(pickle.Unpickler):
    """An unpickler for `pickle.dump`, whose files `torch.load` does not read."""

    def find_class(self, module: str, name: str) -> Any:
        path = f"{module}.{name}"
        if path == "collections.OrderedDict":
            return OrderedDict
        if path in _BUILDERS:
            return lambda *args: _BUILDERS[path](*args)  # a new function, because a pickle can set its attributes
        return _make_placeholder(path)


def _load_storage(data: bytes) -> Any:
    return torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)


def _view_storage(storage: Any, offset: int, size: tuple[int, ...], stride: tuple[int, ...], *_: Any) -> Tensor:
    return torch.empty(0, dtype=storage.dtype).set_(storage).as_strided(size, stride, offset)


_BUILDERS: dict[str, Any] = {
    "torch.storage._load_from_bytes": _load_storage,
    "torch._utils._rebuild_tensor_v2": _view_storage,
    "torch._utils._rebuild_parameter": lambda tensor, *_: tensor,
}
