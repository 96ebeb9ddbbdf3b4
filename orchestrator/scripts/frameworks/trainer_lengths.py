"""The lengths of a transformers `Trainer`'s samples, which are their default costs."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Mapping, Sequence, Sized
from functools import partial
from math import inf
from time import monotonic
from typing import Any, NamedTuple

from torch.utils.data import BatchSampler, DataLoader

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.scripts.checkpointing.tensor_files import gather_messages
from ripieno.orchestrator.scripts.loading.data_comparison import count_samples
from ripieno.orchestrator.scripts.loading.seeded_reading import borrow_generators, create_seeded_loader

PAIR = ("prompt_ids", "chosen_ids", "rejected_ids")
CHUNK_SAMPLES = 16
TRIAL_S = 5.0
MAX_MEASURING_S = 120.0


class _Ruler(NamedTuple):
    """The trainer's settings that determine a sample's length. With `may_guess`, less usual columns serve too."""

    length_column: str
    max_pair_length: float
    may_guess: bool

    @classmethod
    def create(cls, args: Any, *, may_guess: bool) -> _Ruler:
        return cls(args.length_column_name, getattr(args, "max_length", None) or inf, may_guess)

    def select_columns(self, row: Any) -> tuple[str, ...]:
        if not isinstance(row, Mapping):
            return ()
        for columns in ((self.length_column,), ("input_ids",), PAIR):
            if all(name in row for name in columns):
                return columns
        if not self.may_guess:
            return ()
        sequences = [name for name in row if isinstance(row[name], Sized) and getattr(row[name], "ndim", 1) > 0]
        tokens = tuple(name for name in sequences if "input_ids" in str(name) or name in PAIR)
        is_speech = "input_features" in row and "labels" in sequences
        return ("labels",) if is_speech and not tokens else tokens

    def measure(self, row: Any, columns: tuple[str, ...]) -> Any:
        if columns == (self.length_column,):
            return row[self.length_column]
        lengths = [len(row[name]) for name in columns]
        return min(lengths[0] + max(lengths[1:]), self.max_pair_length) if columns == PAIR else max(lengths)


def find_stored_lengths(trainer: Any, loader: DataLoader[Any], *, may_guess: bool) -> Callable[[int], float] | None:
    """Return a function that looks up a sample's length, if the samples are stored in a list or a table."""
    rows = trainer.train_dataset
    if not _is_stored(rows) or len(rows) != count_samples(loader):
        return None
    ruler = _Ruler.create(trainer.args, may_guess=may_guess)
    columns = ruler.select_columns(rows[0])
    if not columns:
        return None
    if hasattr(rows, "select_columns"):  # a whole row may have an image to decode
        rows = rows.select_columns(list(columns))
    return lambda index: ruler.measure(rows[index], columns)


def measure_lengths(trainer: Any, loader: DataLoader[Any]) -> Sequence[float] | None:
    """Return the lengths of samples that are not stored. All ranks call it, and each one's workers read a share."""
    rows = trainer.train_dataset
    count = count_samples(loader)
    if _is_stored(rows) or not isinstance(rows, Sized) or len(rows) != count:
        return None
    rank = trainer.args.process_index
    ranks = trainer.args.world_size
    own = _measure_share(trainer, loader, range(rank, count, ranks))
    shares = dict(gather_messages(((rank, count), own)))
    lengths = array("f", [0.0]) * count
    for other in range(ranks):
        if (share := shares.get((other, count))) is None:
            return None
        lengths[other::ranks] = share
    return lengths


def _is_stored(rows: Any) -> bool:
    is_table = hasattr(rows, "column_names") and getattr(rows, "format", {}).get("type") != "custom"
    return is_table or isinstance(rows, list)


def _measure_share(trainer: Any, loader: DataLoader[Any], indices: range) -> array[float] | None:
    measure = partial(_measure_rows, _Ruler.create(trainer.args, may_guess=True))
    chunks = BatchSampler(indices, CHUNK_SAMPLES, drop_last=False)
    lengths = array("f")
    start_s = None
    with borrow_generators():
        for chunk in create_seeded_loader(loader, trainer.train_dataset, chunks, measure, loader.num_workers):
            if chunk is None:
                return None
            lengths.extend(chunk)
            start_s = start_s or monotonic()  # after the workers have started
            elapsed_s = monotonic() - start_s
            if elapsed_s >= TRIAL_S and elapsed_s * len(indices) / len(lengths) >= MAX_MEASURING_S:
                Warn.SLOWER.issue(
                    f"reading the samples for their lengths would take more than {MAX_MEASURING_S:.0f} s. Pass the "
                    "lengths as `cost`."
                )
                return None
    return lengths


def _measure_rows(ruler: _Ruler, rows: Sequence[Any]) -> list[float] | None:
    columns = list(map(ruler.select_columns, rows))
    return list(map(float, map(ruler.measure, rows, columns))) if all(columns) else None
