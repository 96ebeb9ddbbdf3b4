"""Loading of the tensors and containers in a pickled checkpoint, without importing or calling anything else."""

from __future__ import annotations

import io
import pickle
from collections import OrderedDict
from pathlib import Path
from types import ModuleType
from typing import IO, Any

import torch
from torch import Tensor

from ripieno.trainers.merging.io.torch_checkpoint_reader import ZIP_MAGIC

CLASS_BUILDERS = ("getattr", "_make_skeleton_class", "_builtin_type")
"""Functions of Python and cloudpickle that return a class, which the pickle may go on to instantiate."""

LENGTH_BYTES = 8


class Placeholder:
    """An inert stand-in for a pickled object.

    Attributes:
        name: The import path of its class, or of the function that would have built it.
        state: Its pickled state, usually its attributes.
        entries: Its items, if it was a mapping.
    """

    name = ""
    state: Any = None
    entries: dict[Any, Any]

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        if cls.name.rpartition(".")[2] in CLASS_BUILDERS:
            return _make_placeholder("")
        placeholder = super().__new__(cls)
        placeholder.entries = {}
        return placeholder

    def __setstate__(self, state: Any) -> None:
        self.state = state

    def __setitem__(self, key: Any, value: Any) -> None:
        self.entries[key] = value

    def __call__(self, *args: Any) -> Placeholder:
        return self

    def extend(self, values: Any) -> None:
        for value in values:
            self.entries[len(self.entries)] = value


def load_tensors_only(file: Path) -> Any:
    """Load a file of `torch.save` or `pickle.dump` onto the CPU. Other objects become placeholders.

    Raises:
        Exception: Any error of torch or pickle, if the file is damaged or of another format.
    """
    with file.open("rb") as stream:
        if stream.read(len(ZIP_MAGIC)) == ZIP_MAGIC:
            return _load_archive(file)
        stream.seek(0)
        loaded = load_with_placeholders(stream)
        if isinstance(loaded, int):  # the magic number of torch.save's format before torch 1.6
            stream.seek(0)
            return _load_old_format(stream)
    return loaded


def load_with_placeholders(stream: IO[bytes]) -> Any:
    """Load the output of `pickle.dump`, as `load_tensors_only` does."""
    return _TensorUnpickler(stream).load()


def _load_archive(file: Path) -> Any:
    """Try torch's restricted unpickler, which knows more kinds of tensors, then ours, which knows all of pickle."""
    try:
        # This raises ValueError for TorchScript, which the fallback must never see: torch.load would compile it.
        names = torch.serialization.get_unsafe_globals_in_checkpoint(file)
        with torch.serialization.safe_globals([(_make_placeholder(name), name) for name in names]):
            return torch.load(file, map_location="cpu", weights_only=True, mmap=True)
    except pickle.UnpicklingError:
        restricted = ModuleType("restricted_pickle")
        vars(restricted)["Unpickler"] = _TensorUnpickler
        return torch.load(file, map_location="cpu", pickle_module=restricted, weights_only=False, mmap=True)


def _load_old_format(stream: IO[bytes]) -> Any:
    """Read torch.save's format from before torch 1.6, which `pickle.dump` still uses for each storage.

    From torch 2.16 on, only an unrestricted `torch.load` reads it. It consists of five pickles: a magic number, a
    version, facts about the machine, the content, and the keys of the storages. Each storage's length and bytes follow.
    """
    unclaimed_bytes = stream.seek(0, io.SEEK_END)
    stream.seek(0)
    magic, _, _ = (load_with_placeholders(stream) for _ in range(3))
    if magic != torch.serialization.MAGIC_NUMBER:
        raise pickle.UnpicklingError("it is not a file of torch.save")
    storages: dict[str, Tensor] = {}

    class StorageUnpickler(_TensorUnpickler):
        def persistent_load(self, reference: Any) -> Any:
            nonlocal unclaimed_bytes
            if reference[0] == "module":  # a layer's class, with its source code
                return reference[1]
            _, kind, key, _, length, view = reference
            dtype = torch.serialization.StorageType(kind.name.rpartition(".")[2]).dtype
            if key not in storages:
                unclaimed_bytes -= length * dtype.itemsize
                if unclaimed_bytes < 0:
                    raise pickle.UnpicklingError("its tensors are larger than the file")
                storages[key] = torch.empty(length, dtype=dtype)
            if view is not None or storages[key].dtype != dtype:
                raise pickle.UnpicklingError("it has several views of one storage")
            return storages[key]

    content = StorageUnpickler(stream).load()
    for key in load_with_placeholders(stream):
        storage = storages.pop(key)
        length = int.from_bytes(stream.read(LENGTH_BYTES), "little")
        data = stream.read(storage.nbytes)
        if (length, len(data)) != (len(storage), storage.nbytes):
            raise pickle.UnpicklingError("a tensor's data is incomplete")
        storage.view(torch.uint8).numpy().data[:] = data
    if storages:  # they would expose this process's memory
        raise pickle.UnpicklingError("a tensor's data is missing")
    return content


def _make_placeholder(name: str) -> type:
    return type("Placeholder", (Placeholder,), {"name": name})


class _TensorUnpickler(pickle.Unpickler):
    """An unpickler that builds only tensors, plain containers and placeholders."""

    def find_class(self, module: str, name: str) -> Any:
        path = f"{module}.{name}"
        if path == "collections.OrderedDict":
            return OrderedDict
        if path in _BUILDERS:
            return lambda *args: _BUILDERS[path](*args)  # a new function, because a pickle can set its attributes
        return _make_placeholder(path)


def _view_storage(storage: Any, offset: int, size: tuple[int, ...], stride: tuple[int, ...], *_: Any) -> Tensor:
    return torch.empty(0, dtype=storage.dtype).set_(storage).as_strided(size, stride, offset)


_BUILDERS: dict[str, Any] = {
    "torch.storage._load_from_bytes": lambda data: _load_old_format(io.BytesIO(data)),
    "torch._utils._rebuild_tensor_v2": _view_storage,
    "torch._utils._rebuild_parameter": lambda tensor, *_: tensor,
}
