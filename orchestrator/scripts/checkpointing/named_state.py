"""The state of a plain `balance` loop, saved by `torch.distributed.checkpoint` or by DeepSpeed."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, MutableMapping
from contextlib import contextmanager
from copy import copy
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.scripts.checkpoint_interfaces import TrainingState
from ripieno.orchestrator.scripts.checkpointing.autosave import Autosave, open_autosave

_registered: list[Autosave | None] = [None]


def register_state(model: nn.Module, *state: Any) -> None:
    """Name the state of a `balance` loop, so that `ripieno run` saves it and continues the loop after a stop.

    Call it once on all ranks, before the loop over epochs. Under another launcher, it does nothing.

    Args:
        model: The model that `balance` gets. It may be sharded. A DeepSpeed engine brings its optimizer and scheduler.
        *state: The optimizer, and further dicts or objects with `state_dict` and `load_state_dict`.

    Raises:
        LoopError: An object is neither, the optimizer is missing, or the model is a `BackupWorkers`.
    """
    if not isinstance(model, nn.Module):
        raise LoopError(f"the first argument of register_state must be the model, not a {type(model).__name__}.")
    if type(model).__name__ == "BackupWorkers":
        raise LoopError("BackupWorkers saves its state by itself. Pass further objects to `model.register`.")
    objects = [item for item in state if item is not None]
    for item in objects:
        if not (isinstance(item, MutableMapping) or (hasattr(item, "state_dict") and hasattr(item, "load_state_dict"))):
            raise LoopError(
                f"register_state cannot save a {type(item).__name__}. Pass objects with state_dict and "
                "load_state_dict, and put other values into a dict."
            )
    if not (_is_engine(model) or any(isinstance(item, Optimizer) for item in objects)):
        raise LoopError("register_state has no optimizer. Pass it after the model.")
    _registered[0] = open_autosave(NamedState(model, objects), next(model.parameters()).device)


class NamedState(TrainingState):
    """Tensors with a parameter's shape are written once, and can be resharded. Each rank keeps the rest."""

    registration = "Pass it to register_state"

    def __init__(self, model: Any, objects: list[Any]) -> None:
        self._engine = model if _is_engine(model) else None
        self._in_engine = [] if self._engine is None else _list_engine_objects(model)
        self._objects = [item for item in (model, *objects) if id(item) not in map(id, self._in_engine)]

    def list_objects(self) -> list[Any]:
        return [*self._in_engine, *self._objects]

    def is_loaded_by_script(self) -> bool:
        return super().is_loaded_by_script() if self._engine is None else bool(self._engine.global_steps)

    def save(self, folder: Path, *, is_lead: bool) -> Any:
        if self._engine is not None:
            self._engine.save_checkpoint(str(folder), "engine", save_latest=False)
        states = [_read_state(item) for item in self._objects]
        tensors = {}
        for key, holder, name, parameter in self._list_entries(states):
            value = holder[name]
            if isinstance(value, Tensor) and value.dim() and value.shape == parameter.shape:
                tensors[key] = value
                holder[name] = value.dtype
        if tensors:
            with _open_library() as library:
                planner = library.DefaultSavePlanner(dedup_save_to_lowest_rank=True)
                writer = library.FileSystemWriter(folder / "tensors", per_thread_copy_ahead=0)  # pins no host memory
                library.save(tensors, storage_writer=writer, planner=planner)
        return states

    def load(self, folder: Path, own: Any) -> None:
        if self._engine is not None:
            self._engine.load_checkpoint(str(folder), "engine")
        states = [_copy_dicts(item, state) for item, state in zip(self._objects, own, strict=True)]
        for item in self._objects:
            if isinstance(item, Optimizer):
                item.state.clear()  # or the device would hold it twice
        tensors = {}
        for key, holder, name, parameter in self._list_entries(states):
            if isinstance(holder[name], torch.dtype):
                is_weight = key.startswith("model")
                tensors[key] = parameter.detach() if is_weight else torch.empty_like(parameter, dtype=holder[name])
                holder[name] = tensors[key]
        if tensors:
            with _open_library() as library:
                library.load(tensors, checkpoint_id=folder / "tensors")
        for item, state in zip(self._objects, states, strict=True):
            (item.load_state_dict if hasattr(item, "state_dict") else item.update)(state)

    def _list_entries(self, states: list[Any]) -> Iterator[tuple[str, dict[str, Any], str, Tensor]]:
        """Yield a key, a dict, a name in it and the parameter, for each entry that belongs to a parameter."""
        for number, (item, state) in enumerate(zip(self._objects, states, strict=True)):
            if isinstance(item, nn.Module):
                for name, value in item.state_dict(keep_vars=True).items():
                    if isinstance(value, nn.Parameter):
                        yield f"model {number}.{name}", state, name, value
            elif isinstance(item, Optimizer):
                parameters = [parameter for group in item.param_groups for parameter in group["params"]]
                for index, entries in state["state"].items():
                    for name in entries:
                        yield f"optimizer {number}.{index}.{name}", entries, name, parameters[index]


@contextmanager
def _open_library() -> Iterator[Any]:
    from torch.distributed import checkpoint

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "torch.distributed is")  # about a single process
        yield checkpoint


def _read_state(item: Any) -> Any:
    return _copy_dicts(item, item.state_dict() if hasattr(item, "state_dict") else dict(item))


def _copy_dicts(item: Any, state: Any) -> Any:
    """Return a state whose entries can be replaced. An optimizer's refers to its live dicts."""
    if isinstance(item, Optimizer):
        return state | {"state": {index: dict(entries) for index, entries in state["state"].items()}}
    return copy(state)


def _is_engine(model: nn.Module) -> bool:
    return any(kind.__name__ == "DeepSpeedEngine" for kind in type(model).__mro__)


def _list_engine_objects(engine: Any) -> list[Any]:
    objects = (engine, engine.optimizer, engine.basic_optimizer, engine.lr_scheduler)
    return [item for item in objects if item is not None]
