"""Arrow file output."""

from pathlib import Path

import pyarrow as pa


def write_arrow(table: pa.Table, file: Path) -> None:
    """Write a table as an Arrow IPC file, replacing any existing one. Raises OSError."""
    with pa.OSFile(str(file), "wb") as sink, pa.ipc.new_file(sink, table.schema) as writer:
        writer.write_table(table)


def read_metadata(table: pa.Table) -> dict[str, str]:
    """Return the metadata of a table's schema. Tables of earlier releases have none."""
    return {key.decode(): value.decode() for key, value in (table.schema.metadata or {}).items()}
