"""The parameters that a library's checkpoint lacks, or may lack.

Frozen ones that the library can do without go into a `FrozenFolder`, or into the checkpoint if they have changed. Of
the others, the library or the script may save any or none, as peft saves none. They are written if they have changed
since the first step, and else a resumed script must have built or loaded the same values. Trained ones are written
unless the library is known to save them, since peft saves none outside its adapter.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from pathlib import Path
from typing import Any

import msgspec
import torch.distributed as dist
from torch import Tensor, nn

from ripieno.orchestrator.scripts.checkpointing.frozen_folder import SMALL_FROZEN_BYTES, FrozenFolder
from ripieno.orchestrator.scripts.checkpointing.tensor_files import (
    count_bytes,
    digest_parts,
    digest_whole,
    gather_messages,
    is_sharded,
    name_shards,
    read_tensors,
    write_tensors,
)

INDEX = "frozen.json"
CHANGED = "changed"
WRAPPERS = ("_orig_mod", "_checkpoint_wrapped_module")
"""Parts of names that a library may add between the load of one start and the save of another."""

REPLACED_BY_PEFT = ".original_module."
"""In the name of a frozen layer whose copy trains. It is usually a new head, and random at each start."""


class _Index(msgspec.Struct, frozen=True):
    """Where a checkpoint has these parameters, by their keys.

    Attributes:
        folder, shared: The name of a `FrozenFolder`, and the parameters in it.
        changed: Those in the subfolder CHANGED, frozen or trained.
        omitted: Those of both kinds that the library's files lack.
        compared: The checksums of those that are in neither.
    """

    folder: str = ""
    shared: list[str] = []
    changed: list[str] = []
    omitted: list[str] = []
    compared: dict[str, int] = {}


class FrozenParameters:
    """One rank's side. Unless the models are sharded, the lead's values count, as they do for the libraries."""

    def __init__(self, list_models: Callable[[], Sequence[nn.Module]]) -> None:
        self._list_models = list_models
        self._folder = FrozenFolder("-library")
        self._loaded = _Index()
        self._initial: dict[str, int] = {}  # the checksums of this rank's parts, as a restarted script would have them
        self._wholes: dict[str, int] = {}  # those of the same values on all ranks

    def begin_training(self) -> None:
        """Note the values before the first step."""
        frozen = {key: item for key, item in self._list_plain().items() if not item.requires_grad}
        saved = {*self._loaded.shared, *self._loaded.changed}
        self._initial = digest_parts({key: parameter for key, parameter in frozen.items() if key not in saved})
        self._wholes = {}

    @contextmanager
    def save(
        self, folder: Path, optional: Collection[int], *, is_lead: bool, may_omit: bool = True
    ) -> Iterator[list[Tensor]]:
        """Enclose the library's save on all ranks, and yield the parameters that it must leave out.

        The files are written afterwards, or a failure would leave the other ranks in the library's barrier.

        Args:
            optional: The IDs of the parameters that the library is known to save, and can leave out.
            may_omit: False if a resumed script could not keep the library from loading those.
        """
        parameters = self._list_plain()
        engines = [model for model in self._list_models() if is_engine(model)]
        frozen = {key: item for key, item in parameters.items() if not item.requires_grad}
        doubtful = [key for key, item in parameters.items() if item.requires_grad and id(item) not in optional]
        trained = [] if engines else doubtful  # DeepSpeed saves all
        is_alone = not (engines or any(map(is_sharded, parameters.values())))
        if not (frozen or trained) or (is_alone and not is_lead):
            yield []
            return
        digests = digest_parts(frozen)
        keys = _list_common_keys(frozen, digests, is_alone=is_alone)
        omitted = {key: frozen[key] for key in keys if may_omit and id(frozen[key]) in optional}
        others = {key: frozen[key] for key in keys if key not in omitted}
        is_small = sum(map(count_bytes, omitted.values())) <= SMALL_FROZEN_BYTES
        if is_small or (engines and not _has_all_frozen(engines, omitted.values())):  # DeepSpeed omits all or none
            omitted = {}
        yield list(omitted.values())
        shared = self._folder.store(folder, omitted, is_alone=is_alone)
        own = {key for key in others if digests[key] != self._initial.get(key)} | _list_cheap(others)
        written = set().union(*gather_messages(own, is_alone=is_alone), omitted.keys() - shared)
        changed = [*(key for key in keys if key in written), *trained]
        write_tensors(folder / CHANGED, {key: parameters[key] for key in changed}, is_alone=is_alone)
        compared = {key: self._digest_once(key, others[key]) for key in others if key not in written}
        if is_lead and (omitted or others or trained):
            index = _Index(self._folder.name, sorted(shared), changed, list(omitted), compared)
            (folder / INDEX).write_bytes(msgspec.json.encode(index))

    def list_omitted(self, folder: Path) -> list[Tensor]:
        """Return the parameters that the library's files of a checkpoint lack."""
        return list(self._find_parameters(_read_index(folder).omitted).values())

    def load(self, folder: Path) -> None:
        """Undo `save`, once the library has placed and loaded the models."""
        index = _read_index(folder)
        self._loaded = index
        self._folder.restore(folder, index.folder, self._find_parameters(index.shared))
        read_tensors(folder / CHANGED, self._find_parameters(index.changed))
        for model in self._list_models():
            if is_engine(model) and (index.shared or index.changed):
                model.empty_partition_cache()  # type: ignore[operator]  # ZeRO-3 keeps small parameters gathered

    def find_difference(self) -> str:
        """Return how a parameter that `load` has not restored differs from the saved one, or "". All ranks call it."""
        expected = self._loaded.compared
        differing = [
            key for key, item in self._find_parameters(expected).items() if digest_whole(item) != expected[key]
        ]
        if not differing or (dist.is_initialized() and dist.get_rank()):
            return ""
        return (
            f"the frozen parameter `{differing[0].partition('.')[2]}` has other values than in the start that saved. "
            "Load or initialize it in the same way at every start"
        )

    def name_layers(self) -> Iterator[tuple[str, nn.Module]]:
        """Yield the models' layers, by names that do not depend on their wrappers."""
        for number, model in enumerate(map(unwrap_model, self._list_models())):
            for name, layer in model.named_modules():
                yield _make_key(number, name), layer

    def _digest_once(self, key: str, parameter: Tensor) -> int:
        if key not in self._wholes:
            self._wholes[key] = digest_whole(parameter)
        return self._wholes[key]

    def _list_plain(self) -> dict[str, Tensor]:
        """Quantized parameters are left to the library."""
        return {
            key: parameter
            for key, parameter in self._name_parameters().items()
            if type(parameter) is nn.Parameter or hasattr(parameter, "to_local")
        }

    def _find_parameters(self, keys: Collection[str]) -> dict[str, Tensor]:
        parameters = self._name_parameters() if keys else {}
        return {key: parameters[key] for key in keys}

    def _name_parameters(self) -> dict[str, Tensor]:
        named: dict[str, Tensor] = {}
        for number, model in enumerate(map(unwrap_model, self._list_models())):
            named |= {_make_key(number, name): parameter for name, parameter in name_shards(model).items()}
        return named


def _make_key(number: int, name: str) -> str:
    return ".".join([str(number), *(word for word in name.split(".") if word and word not in WRAPPERS)])


def is_engine(model: object) -> bool:
    return any(kind.__name__ == "DeepSpeedEngine" for kind in type(model).__mro__)


def unwrap_model(model: Any) -> nn.Module:
    """Return the module in DDP or in a DeepSpeed engine."""
    inner: nn.Module = model.module if is_engine(model) or type(model) is nn.parallel.DistributedDataParallel else model
    return inner


def _list_common_keys(frozen: dict[str, Tensor], digests: dict[str, int], *, is_alone: bool) -> list[str]:
    """Return the keys of the parameters that all ranks have in memory, as shards or with equal values."""
    own = {key: 0 if is_sharded(frozen[key]) else digest for key, digest in digests.items()}
    ranks = gather_messages(own, is_alone=is_alone)
    return [key for key in own if all(theirs.get(key) == own[key] for theirs in ranks)]


def _has_all_frozen(engines: Sequence[nn.Module], parameters: Collection[Tensor]) -> bool:
    """Return whether these are all of the engines' frozen parameters, on all ranks."""
    frozen = {id(parameter) for engine in engines for parameter in engine.parameters() if not parameter.requires_grad}
    return all(gather_messages(frozen <= set(map(id, parameters))))


def _list_cheap(parameters: dict[str, Tensor]) -> set[str]:
    """Return the keys of those that are better saved than compared: the smallest, and those that peft has replaced."""
    keys = sorted(parameters, key=lambda key: count_bytes(parameters[key]))
    totals = accumulate(count_bytes(parameters[key]) for key in keys)
    return {
        key for key, total in zip(keys, totals, strict=True) if total <= SMALL_FROZEN_BYTES or REPLACED_BY_PEFT in key
    }


def _read_index(folder: Path) -> _Index:
    """A checkpoint without frozen parameters has none, nor has one of format 1."""
    file = folder / INDEX
    return msgspec.json.decode(file.read_bytes(), type=_Index) if file.exists() else _Index()
