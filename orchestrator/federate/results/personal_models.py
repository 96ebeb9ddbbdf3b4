"""The archive of what each client kept for itself: one safetensors member per client."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from zipfile import ZipFile

from ripieno.orchestrator.engine.core.engine_interfaces import Values
from ripieno.orchestrator.engine.core.messages import Ref
from ripieno.trainers.tensors.safetensors_encoding import Tensors, decode, encode

ARCHIVE = "clients.zip"


def write_personal_values(refs: Mapping[str, Ref], values: Values, folder: Path) -> None:
    """Write the archive, with one client's value in memory at a time."""
    folder.mkdir(exist_ok=True)
    with ZipFile(folder / ARCHIVE, "w") as archive:
        for client in sorted(refs, key=int):
            archive.writestr(f"{client}.safetensors", b"".join(encode(values.get(refs[client]))))
            values.release(values.checksums([refs[client]]))  # if it is in storage


def read_personal_value(folder: Path, client: str) -> Tensors:
    """Read one client's value. Raises KeyError if it has none, OSError, or BadZipFile."""
    with ZipFile(folder / ARCHIVE) as archive:
        return decode(memoryview(bytearray(archive.read(f"{client}.safetensors"))))
