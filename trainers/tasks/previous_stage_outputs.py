"""The outputs of an earlier run, as a task reads them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import torch
from torch import Tensor, nn

from ripieno.trainers.rng_seeding import seed_shared_rngs
from ripieno.trainers.tensors.safetensors_encoding import Tensors, view_bytes

MODEL, TABLE = "previous.model", "previous.table"
"""Names of the inputs that hold the two files, each as one tensor of bytes."""


def map_file(file: Path) -> Tensors:
    """Return a file's bytes as a value, without reading it. Raises OSError."""
    return {"file": torch.from_file(str(file), shared=False, size=file.stat().st_size, dtype=torch.uint8)}


class Previous:
    """The model and the predictions of the previous stage, as `Task.previous`. Each is loaded on first use."""

    _placed_on = torch.device("cpu")

    def __init__(self, files: Mapping[str, Tensors], load: Callable[[Path], nn.Module], device: torch.device) -> None:
        self._files, self._load, self.model_device = files, load, device

    @property
    def model(self) -> nn.Module:
        """The trained model, built by its own task. It is frozen, in eval mode and on this worker's device."""
        if self._placed_on != self.model_device:
            self._model.to(self.model_device)
            self._placed_on = self.model_device
        return self._model

    @cached_property
    def _model(self) -> nn.Module:
        with TemporaryDirectory() as folder, seed_shared_rngs(0, self.model_device):
            file = Path(folder, "model.safetensors")
            file.write_bytes(view_bytes(self._files[MODEL]["file"]))
            return self._load(file).requires_grad_(False)

    @cached_property
    def table(self) -> Any:
        """The `pyarrow.Table` of the latest `predict` stage: one row per sample, in order.

        Raises:
            LookupError: No `predict` stage precedes this one.
        """
        if not self._files.get(TABLE):
            raise LookupError("Task.previous has no table, because no predict stage precedes this one; add one")
        return pq.ParquetFile(pa.BufferReader(view_bytes(self._files[TABLE]["file"]))).read(use_threads=False)

    def column(self, name: str) -> Tensor:
        """Return a numeric column of `table`.

        Args:
            name: The column's name.

        Returns:
            A CPU tensor [samples, …].

        Raises:
            LookupError: There is no table, or no such column.
            ValueError: The column has nulls, text or rows of different lengths.
        """
        if name not in self.table.column_names:
            raise LookupError(f"Task.previous.table has no column {name!r}; it has {self.table.column_names}")
        values = self.table[name].combine_chunks()
        shape = [len(values)]
        while pa.types.is_list(values.type) and len(lengths := values.value_lengths().unique()) == 1:
            shape, values = [*shape, lengths[0].as_py()], values.flatten()
        is_number = pa.types.is_integer(values.type) or pa.types.is_floating(values.type) or values.type == pa.bool_()
        if not is_number or values.null_count:
            raise ValueError(
                f"the column {name!r} cannot become a tensor, because it has non-numeric values, nulls or lists of "
                "different lengths; read Task.previous.table instead"
            )
        return torch.tensor(values.to_numpy(zero_copy_only=False)).reshape(shape)
