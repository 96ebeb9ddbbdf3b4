"""The samples of `predict.files`, and the input cells that are copied to the predictions."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from glob import iglob
from pathlib import Path
from typing import Any

import pyarrow as pa
from torch.utils.data import Subset

from ripieno._shared.warning_kinds import Warn
from ripieno.trainers.data.arrow.dataset import ArrowData
from ripieno.trainers.data.arrow.memory_mapped_file import CACHE, map_data_file
from ripieno.trainers.data.dataset_interface import conform_dataset
from ripieno.trainers.data.raw_text_check import are_texts_unchanged
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.model_interface import find_order, flatten_names
from ripieno.trainers.standalone_predictor import CHAT_COLUMNS
from ripieno.trainers.tabular_files.column_types import conform_batch, get_problem, list_data_columns, select_schema
from ripieno.trainers.tabular_files.csv_reader import Verbatim
from ripieno.trainers.tabular_files.data_file_reader import detect_format
from ripieno.trainers.tabular_files.json_column import JSON
from ripieno.trainers.tabular_files.json_reader import JsonCells
from ripieno.trainers.tabular_files.path_resolution import ENCODING, DataFile, resolve_data_files
from ripieno.trainers.tasks.data_seeding import load_split
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.huggingface import HuggingFaceTask
from ripieno.trainers.tasks.huggingface_chat import PROMPT
from ripieno.trainers.tasks.task_base_class import Task

TEMPLATE_COLUMNS = ("tools", "chat_template_kwargs")
MEDIA_SUFFIXES = {
    "image": (".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".webp"),
    "audio": (".wav", ".flac", ".mp3", ".ogg", ".opus", ".m4a"),
}


def load_new_files(
    task: Task,
    files: Sequence[str],
    keep: Sequence[str] | None,
    output_format: str = "parquet",
    encoding: str = ENCODING,
) -> tuple[Any, Any]:
    """Return `Task.load_files` or else the files as the model reads them, and the table of the columns to copy.

    Raises:
        DataInvalid: A file is invalid, or the task prepares its samples in code that does not apply to files.
    """
    dataset: Any = task.load_files([*map(Path, files)])
    unread: Sequence[str] = ()
    strings: Collection[str] = ()
    if dataset is None and isinstance(task, HuggingFaceTask):
        _require_raw_inputs(task, ", ".join(files))
        if media := _list_media(files, MEDIA_SUFFIXES.get(task._media_kind, ())):
            if keep not in (None, (), ("file",)):
                raise DataInvalid(
                    "predict.keep", f"{task._media_kind} files have only the column 'file'; remove the key"
                )
            rows = [{task.media_column or task._media_kind: file} for file in media]
            return rows, pa.table({} if keep == () else {"file": media})
        dataset, unread = _read_rows(task, resolve_data_files(files, encoding))
    elif dataset is None:
        dataset = _read_like_test_data(task, files, encoding)
    if isinstance(dataset, ArrowData):
        unread, strings = dataset.list_unread_columns(), dataset._strings
    names = unread if keep is None else keep
    tables = resolve_data_files(files, encoding) if names else []
    verbatim = Verbatim(names)
    if output_format != "parquet":
        return dataset, pa.table(
            {name: _copy_for_text(tables, name, strings, verbatim, output_format) for name in names}
        )
    return dataset, pa.table({name: _copy_cells(tables, name, strings, verbatim) for name in names})


def _read_like_test_data(task: Task, files: Sequence[str], encoding: str) -> ArrowData:
    data = load_split(task, Split.TEST)
    while isinstance(data, Subset):
        data = data.dataset
    if type(data) is not ArrowData:
        name = type(task).__name__
        raise DataInvalid(
            ", ".join(files),
            f"{name}.data(test) is a {type(data).__name__} and not an ArrowData, so Ripieno does not know how to read "
            f"samples from files. Define {name}.load_files(files)",
        )
    conformed: ArrowData = conform_dataset(task, data)
    return conformed.with_files(files, encoding)


def _require_raw_inputs(task: HuggingFaceTask, where: str) -> None:
    trained, name = task._trained, type(task).__name__
    fix = f"{name}.preprocess_row(row), which applies to files too, or define {name}.load_files(files)"
    if task._overrides("preprocess_row"):
        if trained.prepared_by != "data":
            return
        with suppress(Exception):  # the preparation may have moved since the training
            if are_texts_unchanged(task, Split.TEST, flatten_names(trained.columns)) is not False:
                return
    if trained.prepared_by in ("data", "preprocess_row"):
        problem = f"the model was trained on inputs that {trained.task}.{trained.prepared_by} had prepared"
        raise DataInvalid(where, f"{problem}, and new files bypass that method. Move the preparation to {fix}")
    if trained.unverified or not trained.kind:
        note = f"the model gets the rows of predict.files as they are. To prepare them first, use {fix}."
        task._warn_once(Warn.AS_WRITTEN.text(note))


def _list_media(patterns: Sequence[str], suffixes: Sequence[str]) -> list[str]:
    """Return the files with these suffixes; none if the paths are tables. Raises DataInvalid for a mixture."""
    found = {}
    for pattern in patterns if suffixes else ():
        root = Path(pattern).expanduser()
        paths = [root] if root.exists() else map(Path, iglob(str(root), recursive=True))  # noqa: PTH207  may be absolute
        files = (file for path in paths for file in (path.rglob("*") if path.is_dir() else [path]))
        found[pattern] = sorted(str(file) for file in files if file.suffix.lower() in suffixes and file.name[0] != ".")
    if any(found.values()) and (empty := [pattern for pattern, files in found.items() if not files]):
        raise DataInvalid(empty[0], f"holds no file that ends in {', '.join(suffixes)}, unlike the other paths")
    return [file for files in found.values() for file in files]


def _read_rows(task: HuggingFaceTask, files: Sequence[DataFile]) -> tuple[_Rows, list[str]]:
    """Return the input columns as rows, and the names of the other columns."""
    schemas = [map_data_file(file, CACHE.expanduser()).schema for file in files]
    present = [name for name in list_data_columns(schemas[0]) if all(name in schema.names for schema in schemas)]
    names, trained = list(task.text), task._trained
    has_only_chat = names[0] not in present and any(name in present for name in CHAT_COLUMNS)
    context: list[str] = []  # read, and also copied to the predictions
    if task._media_kind:
        names = [task.media_column or task._media_kind]
    elif task._objective == "causal" and (trained.kind == "chat" or has_only_chat):
        names = [name for name in dict.fromkeys((*CHAT_COLUMNS, names[0], PROMPT)) if name in present]
        names = names or [CHAT_COLUMNS[0]]
        names += [name for name in TEMPLATE_COLUMNS if name in present]
        context = ["system"] if "system" in present else []
    elif find_order(names, trained.columns):
        raise DataInvalid(
            type(task).__name__, f"`text` is {names}, but the model reads {trained.columns}; use that order"
        )
    nested = {field.name for schema in schemas for field in schema if field.type == JSON or field.type.num_fields}
    strings = [name for name in (*names, *context) if name in present]
    strings = [name for name in strings if name not in (*nested, *CHAT_COLUMNS, *TEMPLATE_COLUMNS)]
    unread = [name for name in present if name not in names]
    if not task._overrides("preprocess_row"):
        return _Rows(_map_columns(files, [*names, *context], strings)), unread
    used = [name for name in present if name not in (*task._label_columns, "answers")]
    unreadable = [name for name in used if any(get_problem(schema.field(name)) for schema in schemas)]
    return _Rows(_map_columns(files, used, [*strings, *unreadable])), unread


class _Rows:
    """A `pyarrow.Table` as a dataset of mappings."""

    def __init__(self, table: Any) -> None:
        self._table = table

    def __len__(self) -> int:
        return len(self._table)

    def __getitem__(self, index: int) -> Any:
        return self._table.slice(index, 1).to_pylist()[0]


def _copy_cells(files: Sequence[DataFile], name: str, strings: Collection[str], verbatim: Verbatim) -> Any:
    """Return a column as it is written. That of a text file has a type only if the type keeps every cell."""
    formats, typed = {detect_format(file.path) for file in files}, None
    with suppress(DataInvalid):  # a column of mixed types
        typed = _map_columns(files, [name], strings, simplify=False)[name]
        if "CSV" not in formats:
            return typed
    written = _map_columns(files, [name], verbatim, simplify=False)[name]
    pairs = () if typed is None else zip(typed.chunks, written.chunks, strict=True)
    return typed if pairs and all(_prints_as(*pair) for pair in pairs) else written


def _copy_for_text(
    files: Sequence[DataFile], name: str, strings: Collection[str], verbatim: Verbatim, output_format: str
) -> Any:
    """Return a column for CSV or JSON Lines, in which each cell can have a type of its own."""
    formats = {detect_format(file.path) for file in files}
    if "JSON" in formats or ("CSV" in formats and output_format == "csv"):
        return _map_columns(files, [name], JsonCells(verbatim), simplify=False)[name]
    return _copy_cells(files, name, strings, verbatim)


def _prints_as(values: Any, cells: Any) -> bool:
    if values.type == cells.type or values.cast(pa.string()).equals(cells):
        return bool(values.type != cells.type or values.equals(cells))
    return bool([None if value is None else str(value) for value in values.to_pylist()] == cells.to_pylist())


def _map_columns(
    paths: Sequence[DataFile], names: Sequence[str], strings: Collection[str], *, simplify: bool = True
) -> Any:
    """Return columns of files as a memory-mapped `pyarrow.Table`, with their nulls. Raises DataInvalid."""
    files = [map_data_file(file, CACHE.expanduser(), strings) for file in paths]
    schema = select_schema({file.file: file.schema for file in files}, names)
    kinds = {file.schema.field(names[0]).type for file in files if names[0] in file.schema.names}
    if not simplify and len(kinds) == 1 and pa.types.is_decimal(kind := kinds.pop()):
        schema = pa.schema([(names[0], kind)])
    batches = [conform_batch(batch, schema, file.file) for file in files for batch in file.batches]
    return pa.Table.from_batches(batches, schema)
