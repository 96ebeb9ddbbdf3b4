"""Whole-split metrics from `self.log`, torchmetrics objects and outputs collected for an epoch-end hook.

Batches are evaluated independently, on any worker. Each batch therefore starts from reset state and returns what it
added: summed states as `Total`, and everything else as a record in one `Each`. The summary restores the state of the
whole split in a new module and lets torchmetrics and the hook compute the results.
"""

from __future__ import annotations

import json
import re
import struct
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from itertools import islice
from typing import Any, cast
from zlib import crc32

import numpy as np
import torch
from safetensors.torch import load, save
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from ripieno._shared.private_names import get_private, set_private
from ripieno.trainers.tasks.example_model_inputs import describe_structure, iter_tensors, rebuild_argument
from ripieno.trainers.tasks.metrics import Each, MetricValue, Total, Weighted

RECORDS, STATE = "lightning.records", "lightning.state."
SPLIT_PREFIX = re.compile(r"^(val|valid|validation|test)[_/]")
REDUCTIONS = {"mean": "mean", "avg": "mean", "sum": "sum", "max": "max", "min": "min"}
MAX_DEPTH, MAX_ITEMS = 4, 1_000  # limits of the search for changes inside an attribute
CACHING_LIBRARIES = ("logging", "pathlib", "transformers")  # their objects change when they are merely used
_LENGTHS = struct.Struct("<QQ")


class Logs:
    """The values that a module logs in one call. As in Lightning, a name that is logged again is reduced.

    Attributes:
        means: Values that are averaged over the split.
        reduced: (reduction, value) for sums, maxima and minima.
        objects: The submodule name of each logged torchmetrics object, or of the object that computed the value.
        at_epoch_end: Computed values are final, because the state is that of the whole split.
    """

    def __init__(self, module: nn.Module, batch: Any = None) -> None:
        self.means: dict[str, MetricValue] = {}
        self.reduced: dict[str, tuple[str, float]] = {}
        self.objects: dict[str, str] = {}
        self.at_epoch_end = False
        self._module = module
        self._samples = next((len(leaf) for leaf in tree_leaves(batch) if isinstance(leaf, Tensor) and leaf.dim()), 1)
        self._first: dict[str, tuple[str, Any]] = {}  # the full name and the value, by name without prefix

    def log(
        self, name: str, value: Any, *args: Any, reduce_fx: Any = "mean", batch_size: int | None = None, **options: Any
    ) -> None:
        """Stand in for `LightningModule.log`."""
        full_name, name = name, SPLIT_PREFIX.sub("", name)
        first_name, first_value = self._first.setdefault(name, (full_name, value))
        if first_name != full_name:
            first, other = (id(x) if isinstance(x, nn.Module) else str(float(x)) for x in (value, first_value))
            if first == other:
                return
            raise ValueError(f"{first_name!r} and {full_name!r} would both be reported as {name!r}; rename one")
        for path, metric in find_metrics(self._module).items():
            computed = value is get_private(metric, "_computed") and value is not None and not self.at_epoch_end
            if value is metric or computed:
                self.objects[name] = path
                return
        reduction = REDUCTIONS.get(getattr(reduce_fx, "__name__", str(reduce_fx)).lower())
        if reduction is None:
            raise ValueError(f"{name!r} is logged with reduce_fx={reduce_fx!r}; use mean, sum, max or min")
        if reduction != "mean":
            values = [float(value), *self.reduced.get(name, ())[1:]]
            self.reduced[name] = (reduction, getattr(np, reduction)(values).item())
        elif (earlier := self.means.get(name)) is None:
            self.means[name] = value if batch_size is None else Weighted(value, batch_size)
        else:
            mean, weight = cast(Any, earlier if isinstance(earlier, Weighted) else (earlier, self._samples))
            added = self._samples if batch_size is None else batch_size
            self.means[name] = Weighted.of_sums(float(mean) * weight + float(value) * added, weight + added)

    def log_dict(self, dictionary: Any, *args: Any, **options: Any) -> None:
        """Stand in for `LightningModule.log_dict`, which also takes a MetricCollection."""
        for name, value in dictionary.items():
            self.log(name, value, **options)


@contextmanager
def replace_log(module: nn.Module, logs: Logs | None) -> Iterator[None]:
    """Send the module's `log` and `log_dict` calls to `logs`, or discard them."""
    for name in ("log", "log_dict"):
        vars(module)[name] = getattr(logs, name, lambda *args, **kwargs: None)
    try:
        yield
    finally:
        del vars(module)["log"], vars(module)["log_dict"]


def find_metrics(module: nn.Module) -> dict[str, Any]:
    """Return the module's torchmetrics objects by submodule name."""
    metric_class = import_module("torchmetrics").Metric
    return {path: child for path, child in module.named_modules() if isinstance(child, metric_class)}


def reset_metrics(module: nn.Module) -> None:
    for metric in find_metrics(module).values():
        if metric.update_called:
            metric.reset()


def snapshot_attributes(module: nn.Module, searched: Collection[str] = ()) -> dict[str, Any]:
    """Return a fingerprint of each buffer and of each public attribute other than lists.

    Args:
        module: The LightningModule.
        searched: Attributes that are also searched inside, even if they are private, lists or helper modules.
    """
    public = {name: value for name, value in vars(module).items() if name[0] != "_" and not _holds_lists(value)}
    public |= dict(module.named_buffers(recurse=False))
    helpers = {
        name: child
        for name, child in module.named_children()
        if name in searched and next(child.parameters(), None) is None and not find_metrics(child)
    }
    attributes = {name: value for name, value in {**vars(module), **helpers}.items() if name in searched}
    return {
        **{name: [_fingerprint(leaf, 0) for leaf in tree_leaves(value)] for name, value in public.items()},
        **{name: _fingerprint(value, MAX_DEPTH) for name, value in attributes.items()},
    }


def _fingerprint(value: Any, depth: int) -> Any:
    if isinstance(value, Tensor):
        return id(value), value._version
    if isinstance(value, int | float | str | np.generic):
        return repr(value)
    if not depth or type(value).__module__.partition(".")[0] in CACHING_LIBRARIES:
        return id(value)
    if isinstance(value, np.ndarray):
        return crc32(value.tobytes())
    content = value if isinstance(value, dict | list | tuple | set | deque) else getattr(value, "__dict__", {})
    items = content.values() if isinstance(content, Mapping) else content
    return [len(items), *(_fingerprint(item, depth - 1) for item in islice(items, MAX_ITEMS))] if items else []


def require_unchanged(before: Mapping[str, Any], after: Mapping[str, Any], method: str) -> None:
    """Raise ValueError if `method` changed an attribute between two calls of `snapshot_attributes`."""
    for name, fingerprint in after.items():
        if fingerprint != before.get(name, []):
            raise ValueError(
                f"{method} changes self.{name}, but that change would be lost. Only torchmetrics submodules and items "
                "appended to lists are kept between batches, and only within one epoch. Use a torchmetrics object, a "
                "list, or self.log with reduce_fx"
            )


def _holds_lists(value: Any) -> bool:
    """Return whether a value is a list, or a dict of lists such as one for each loader."""
    return isinstance(value, list) or (isinstance(value, dict) and all(isinstance(x, list) for x in value.values()))


def _find_lists(module: nn.Module) -> dict[str, list[Any]]:
    """Return the module's lists by name. One in a dict also has a space and the JSON of its key."""
    found = {}
    for name, value in vars(module).items():
        if isinstance(value, list):
            found[name] = value
        elif _holds_lists(value):
            found |= {f"{name} {json.dumps(key)}": value[key] for key in value if isinstance(key, int | str)}
    return found


def list_lengths(module: nn.Module) -> dict[str, int]:
    """Return the lengths of the module's lists."""
    return {path: len(items) for path, items in _find_lists(module).items()}


def take_appended(module: nn.Module, lengths: Mapping[str, int]) -> dict[str, list[Any]]:
    """Remove and return the items that were appended to the module's lists since `list_lengths`."""
    appended = {}
    for path, items in _find_lists(module).items():
        if added := items[lengths.get(path, 0) :]:
            appended[path] = added
            del items[-len(added) :]
        name, _, key = path.partition(" ")
        if key and path not in lengths:
            del vars(module)[name][json.loads(key)]
    return appended


def export_state(module: nn.Module, record: Mapping[str, Any]) -> dict[str, MetricValue]:
    """Return `record` and the state of the updated torchmetrics objects as results of `Task.metrics`."""
    summed = import_module("torchmetrics.utilities.data").dim_zero_sum
    totals: dict[str, MetricValue] = {}
    states: dict[str, dict[str, Any]] = {}
    for collection in module.modules():
        if isinstance(collection, import_module("torchmetrics").MetricCollection):
            collection.items()  # copies the state to the members that share one update
    for path, metric in find_metrics(module).items():
        if metric.update_called:
            states[path] = {}
            for name, value in metric.metric_state.items():
                if get_private(metric, "_reductions")[name] is summed and isinstance(value, Tensor):
                    totals[f"{STATE}{path}.{name}"] = Total(value.clone())
                else:
                    states[path][name] = value
    return {**totals, RECORDS: Each(_encode({**record, "states": states}))}


def restore_state(module: nn.Module, records: Sequence[Mapping[str, Any]], metrics: Mapping[str, Any]) -> None:
    """Give a new module the lists and torchmetrics states of all batches, reduced as torchmetrics does across ranks."""
    for record in records:
        for path, items in record["lists"].items():
            name, _, key = path.partition(" ")
            owner = vars(module).setdefault(name, {}) if key else vars(module)
            owner.setdefault(json.loads(key) if key else name, []).extend(items)
    for path, metric in find_metrics(module).items():
        states = [record["states"][path] for record in records if path in record["states"]]
        for name, reduce in get_private(metric, "_reductions").items() if states else ():
            if (total := metrics.get(f"{STATE}{path}.{name}")) is not None:
                value = total
            elif isinstance(states[0][name], list):
                value = [item for state in states for item in state[name]]
            else:
                stacked = torch.stack([state[name] for state in states])
                value = stacked if reduce is None else reduce(stacked)
            setattr(metric, name, value)
        set_private(metric, "_update_count", len(states))
        set_private(metric, "_computed", None)


def reduce_logs(module: nn.Module, records: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the sums, maxima, minima and torchmetrics results that the records name, after `restore_state`."""
    values: dict[tuple[str, str], list[float]] = {}
    for record in records:
        for name, (reduction, value) in record["reduced"].items():
            values.setdefault((name, reduction), []).append(value)
    objects = {name: path for record in records for name, path in record["objects"].items()}
    return {
        **{name: getattr(torch.tensor(found, dtype=torch.float64), fx)() for (name, fx), found in values.items()},
        **{name: find_metrics(module)[path].compute() for name, path in objects.items()},
    }


def _encode(record: Mapping[str, Any]) -> Tensor:
    structure = json.dumps(describe_structure("record", record)).encode()
    tensors = save({name: x.detach().cpu().contiguous().clone() for name, x in iter_tensors("record", record)})
    data = bytearray(_LENGTHS.pack(len(structure), len(tensors)) + structure + tensors)
    return torch.frombuffer(data, dtype=torch.uint8)


def decode_records(joined: Tensor) -> Iterator[dict[str, Any]]:
    """Yield the records of `export_state` from their concatenation."""
    data, start = joined.numpy().tobytes(), 0
    while start < len(data):
        structure_bytes, tensor_bytes = _LENGTHS.unpack_from(data, start)
        middle = start + _LENGTHS.size + structure_bytes
        start = middle + tensor_bytes
        yield rebuild_argument(json.loads(data[middle - structure_bytes : middle]), load(data[middle:start]))
