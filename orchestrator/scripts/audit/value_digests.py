"""Short texts that change with a number, a text or an array. Their cost is bounded, since one may be a data set."""

from __future__ import annotations

import marshal
import os
import re
from collections.abc import Collection
from contextlib import suppress
from datetime import date, timedelta
from enum import Enum
from numbers import Number
from pathlib import PurePath
from typing import Any
from uuid import UUID
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from ripieno.orchestrator.scripts.clock_readings import read_clocks
from ripieno.trainers.tensors.checksums import sum_bits

NOTHING = "None"
UNREAD = "?"
CLOCK = "clock"
NUMBER = "n "
MAYBE_CLOCK = "c "
TEXT = "t "
"""A text is stored as two checksums, so that no token or password is: its own, and that without its numbers."""

NUMBERED_TEXT = "f "
"""A text with a timestamp or an ID, or an existing path with a number."""

WHOLE = "#whole"
VERSION = "#version"
ELEMENTS = "#elements"
"""The parts of an array's or a long container's digest that only some comparisons use."""

BUDGET_BYTES = 512 << 20
SAMPLED = 1024
MAX_TEXT = 1024
ITEM_BYTES = 200  # that take as long to read as one item of a list
VARYING = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{6,}|\d+")  # a UUID, a hash or a number
CONSTANTS = (Enum, range, slice, torch.device, torch.dtype, np.dtype, type(...))


class Digests:
    """Those of one snapshot.

    Attributes:
        texts: The short texts by their digests.
    """

    def __init__(self) -> None:
        self.texts: dict[str, str] = {}
        self._clocks = read_clocks()
        self._left_bytes = BUDGET_BYTES

    def digest_scalar(self, value: Any) -> str:
        """Return "" if the value has parts."""
        kind = type(value)  # `isinstance` would run the code of a proxy
        if value is None:
            return NOTHING
        if issubclass(kind, CONSTANTS):
            return repr(value)
        if issubclass(kind, str | PurePath | UUID):
            return self._digest_text(str(value))
        if issubclass(kind, bytes):
            return f"{len(value)} {crc32(value[:: len(value) // (1 << 20) + 1])}"
        if issubclass(kind, date) or self._clocks.is_wall(value):
            return CLOCK
        if issubclass(kind, Number | np.generic | timedelta):
            return f"{MAYBE_CLOCK if self._clocks.may_be_monotonic(value) else NUMBER}{value}"
        return ""

    def digest_tensor(self, tensor: Tensor) -> dict[str, str]:
        local = getattr(tensor, "_local_tensor", tensor)  # of a DTensor
        if not is_dense(local):
            return {"": UNREAD if tensor.is_inference() else str(tensor._version)}
        local = local.detach().as_subclass(Tensor)
        if local.numel() <= SAMPLED:
            sample = local.flatten().cpu().clone(memory_format=torch.contiguous_format)
        else:
            sample = local[np.unravel_index(_spread(local.numel()), local.shape)].cpu()
        parts = {"": f"{list(local.shape)} {local.dtype} {crc32(sample.view(torch.uint8).numpy().data)}"}
        with suppress(RuntimeError, TypeError):  # a type that Python lacks
            parts[ELEMENTS] = _format_elements(sample.tolist())
        if local.numel() > SAMPLED and self._spend(local.nbytes):
            parts[WHOLE] = str(int(sum_bits([local])))
        elif local.numel() > SAMPLED and not local.is_inference():
            parts[VERSION] = str(tensor._version)
        return parts

    def digest_array(self, array: np.ndarray) -> dict[str, str]:
        shape = f"{list(array.shape)} {array.dtype}"
        if isinstance(array, np.memmap) and not array.flags.writeable:
            return {"": shape}
        sample = np.asarray(array).flat[_spread(array.size)]
        parts = {"": f"{shape} {crc32(sample.tobytes())}"}
        if array.dtype.kind in "biuf":
            parts[ELEMENTS] = _format_elements(sample.tolist())
        if array.size > SAMPLED and not isinstance(array, np.memmap) and self._spend(array.nbytes):
            data = np.ascontiguousarray(array).reshape(-1).view(np.uint8)
            whole = len(data) // 8 * 8
            parts[WHOLE] = f"{data[:whole].view(np.uint64).sum()} {crc32(data[whole:].tobytes())}"
        return parts

    def digest_whole(self, container: Collection[Any], sample: Collection[Any]) -> dict[str, str]:
        """Return the digest of all items of a long list or dict, if a sample of them holds only numbers and texts."""
        if not all(item is None or type(item) in (bool, int, float, str) for item in sample):
            return {}
        item_bytes = ITEM_BYTES + sum(len(item) for item in sample if type(item) is str) // len(sample)
        if self._spend(len(container) * item_bytes):
            with suppress(ValueError):  # another item is an object
                items = list(dict.values(container) if isinstance(container, dict) else container)
                return {WHOLE: str(crc32(marshal.dumps(items, 2)))}  # later versions depend on reference counts
        return {}

    def _digest_text(self, text: str) -> str:
        checksum = crc32(text[:: len(text) // (1 << 20) + 1].encode(errors="replace"))
        if len(text) > MAX_TEXT:
            return f"{TEXT}{len(text)} {checksum}"
        pattern = VARYING.sub("", text)
        numbers = len(text) - len(pattern)
        is_numbered = numbers >= 6 or (numbers and os.path.exists(text))  # noqa: PTH110  # it accepts any text
        digest = f"{NUMBERED_TEXT if is_numbered else TEXT}{crc32(pattern.encode(errors='replace'))} {checksum}"
        self.texts[digest] = text
        return digest

    def _spend(self, size_bytes: int) -> bool:
        is_affordable = size_bytes <= self._left_bytes
        self._left_bytes -= size_bytes * is_affordable
        return is_affordable


def is_dense(tensor: Tensor) -> bool:
    """Return whether a tensor's elements are in its own storage. FSDP frees that of gathered weights."""
    if tensor.layout is not torch.strided or tensor.is_meta or tensor.is_nested or tensor.is_quantized:
        return False
    is_subclass = type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__ and hasattr(
        tensor, "__tensor_flatten__"
    )
    return not (is_subclass or torch.nn.parameter.is_lazy(tensor)) and tensor.untyped_storage().size() > 0


def _spread(count: int) -> np.ndarray:
    """Return the positions to sample. A fixed stride could read a single column of a table."""
    if count <= SAMPLED:
        return np.arange(count)
    return np.sort((np.arange(SAMPLED) * 0.6180339887498949 % 1 * count).astype(np.int64))


def _format_elements(values: list[Any]) -> str:
    return " ".join(f"{float(value):.6g}" for value in values[:: len(values) // 8 + 1])
