"""Reading of data files in any supported format."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from ripieno.trainers.errors import DataInvalid, suggest_name
from ripieno.trainers.tabular_files.column_types import conform_batch, list_data_columns, select_schema, simplify_type
from ripieno.trainers.tabular_files.csv_reader import read_delimited
from ripieno.trainers.tabular_files.json_reader import read_json_records
from ripieno.trainers.tabular_files.path_resolution import (
    ENCODING,
    FORMATS,
    DataFile,
    Paths,
    get_suffix,
    resolve_data_files,
)

BATCH_ROWS = 1_024  # bounds the memory of a conversion, and does not slow down access
END_OF_STREAM = b"\xff\xff\xff\xff\0\0\0\0"


def read_table(
    path: Paths, columns: Sequence[str] = (), strings: Collection[str] = (), encoding: str = ENCODING
) -> Any:
    """Load CSV, TSV, JSON, JSON Lines, Parquet or Arrow files into memory.

    Args:
        path: A file, glob or folder, or a list of these.
        columns: Columns to read. Default: all except a pandas index.
        strings: Columns of CSV and JSON files to read as strings, even if they look like numbers.
        encoding: Encoding of CSV and JSON files, such as "cp1252" or "utf-16".

    Returns:
        A `pyarrow.Table`. Categories are replaced by their values, and empty cells are nulls. `to_pylist` returns
        the conversations, tool calls and tool definitions of a JSON file as they are written.

    Raises:
        DataInvalid: A file or column is missing, damaged or ambiguous.
    """
    files = resolve_data_files(path, encoding)
    tables = {}
    for file in files:
        with translate_arrow_errors(file.path):
            schema, batches = read_batches(file, strings, rebatch=False)
            tables[file.path] = pa.Table.from_batches(list(batches), schema)
    schemas = {name: table.schema for name, table in tables.items()}
    known = [name for schema in schemas.values() for name in schema.names]
    if unknown := next((name for name in strings if name not in known), None):
        raise DataInvalid(
            str(path), f"the argument `strings` names the unknown column {unknown!r}{suggest_name(unknown, known)}"
        )
    schema = select_schema(schemas, columns or list_data_columns(schemas[files[0].path]))
    parts = [conform_batch(batch, schema, file.path) for file in files for batch in tables[file.path].to_batches()]
    return pa.Table.from_batches(parts, schema)


def read_batches(file: DataFile, strings: Collection[str] = (), rebatch: bool = True) -> tuple[Any, Iterator[Any]]:
    """Return a file's schema and record batches, with simplified types and its partition columns appended.

    Parquet and Arrow files are streamed; text files are loaded whole. With `rebatch`, a CSV file's batches have
    `BATCH_ROWS` rows, however it was parsed. Use inside `translate_arrow_errors`.
    """
    found = detect_format(file.path)
    if found == "Arrow":
        schema, batches = open_ipc(pa.memory_map(str(file.path)).read_buffer())
    elif found == "Parquet":
        parquet = pq.ParquetFile(file.path, page_checksum_verification=True)
        schema, batches = parquet.schema_arrow, parquet.iter_batches(BATCH_ROWS)
    elif found == "JSON":
        table = read_json_records(file.path, strings, file.encoding)
        schema, batches = table.schema, iter(table.to_batches(BATCH_ROWS))
    else:
        table = read_delimited(file.path, strings, file.encoding).table
        schema, batches = table.schema, table.combine_chunks().to_batches(BATCH_ROWS) if rebatch else table.to_batches()
    added = {name: pa.scalar(value) for name, value in file.partition.items() if name not in schema.names}
    # a decimal may not fit its simpler type, which matters only if the column is selected
    fields = [f if pa.types.is_decimal(f.type) else f.with_type(simplify_type(f.type)) for f in schema]
    target = pa.schema([*fields, *((name, value.type) for name, value in added.items())], schema.metadata)

    def convert(batch: Any) -> Any:
        columns = [*batch.columns, *(pa.repeat(value, len(batch)) for value in added.values())]
        pairs = zip(columns, target.types, strict=True)
        return pa.record_batch(
            [column if column.type == kind else column.cast(kind) for column, kind in pairs], schema=target
        )

    return target, map(convert, batches)


def detect_format(file: Path) -> str:
    """Return "CSV", "JSON", "Parquet" or "Arrow". The last two are told apart by content, not by suffix."""
    if (named := FORMATS.get(get_suffix(file))) in ("CSV", "JSON"):
        return named
    with translate_arrow_errors(file), file.open("rb") as opened:
        return "Parquet" if opened.read(4) == b"PAR1" else "Arrow"


def open_ipc(buffer: Any) -> tuple[Any, Iterator[Any]]:
    """Return the schema and record batches of an Arrow IPC file or stream."""
    if buffer.size >= 6 and buffer[:6].to_pybytes() == b"ARROW1":
        file = pa.ipc.open_file(buffer)
        return file.schema, (file.get_batch(number) for number in range(file.num_record_batches))
    if buffer.size < len(END_OF_STREAM) or buffer[-len(END_OF_STREAM) :].to_pybytes() != END_OF_STREAM:
        raise pa.ArrowInvalid(
            "the file has neither an Arrow file signature nor an end-of-stream marker"
        )  # pyarrow accepts a stream truncated between two messages
    stream = pa.ipc.open_stream(buffer)
    return stream.schema, iter(stream)


@contextmanager
def translate_arrow_errors(file: Path) -> Iterator[None]:
    """Convert errors from reading a file to DataInvalid."""
    try:
        yield
    except (pa.ArrowException, OSError) as error:
        if isinstance(error, OSError) and error.errno:
            problem = f"cannot be read ({error.strerror})"
        elif isinstance(error, pa.ArrowNotImplementedError):
            problem = f"uses a feature that pyarrow cannot read ({error})"
        elif get_suffix(file) in FORMATS:
            problem = (
                f"is damaged, truncated or not in {FORMATS[get_suffix(file)]} format ({error}); export or copy it again"
            )
        else:
            problem = f"is neither Arrow nor Parquet. If it is text, give it one of the suffixes {', '.join(FORMATS)}"
        raise DataInvalid(str(file), problem) from error
