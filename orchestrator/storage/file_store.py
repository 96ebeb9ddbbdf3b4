"""Named files in a local folder or under an object store prefix."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from pyarrow import fs

from ripieno.orchestrator.errors import StorageInvalid
from ripieno.orchestrator.storage.safe_file_writes import write_durably
from ripieno.orchestrator.storage.uris import redact_credentials


class Storage:
    """A flat folder of files at a path or a `pyarrow.fs` URI (file://, s3://, gs://, hdfs://).

    A local folder is created on the first write; a bucket must already exist. Any method may raise OSError.

    Raises:
        StorageInvalid: pyarrow does not support the URI.
    """

    def __init__(self, uri: str) -> None:
        try:
            self._files, self._root = fs.FileSystem.from_uri(uri if "://" in uri else str(Path(uri).absolute()))
        except (ValueError, TypeError, KeyError, NotImplementedError) as error:
            raise StorageInvalid(redact_credentials(uri), redact_credentials(str(error))) from error
        self._local = isinstance(self._files, fs.LocalFileSystem)

    def write(self, name: str, parts: Iterable[bytes | bytearray | memoryview]) -> None:
        """Replace a file with the concatenated parts.

        Local writes are atomic and durable. An object store may expose a partial file after a crash, so readers need a
        checksum; it also needs a second copy of the data in memory.
        """
        if self._local:
            path = Path(self._root) / name
            path.parent.mkdir(parents=True, exist_ok=True)
            write_durably(path, parts)
        else:
            data = b"".join(parts)  # join before opening: an aborted stream publishes partial data
            # Do not infer compression from the extension.
            stream = self._files.open_output_stream(f"{self._root}/{name}", compression=None)
            with stream:
                stream.write(data)

    def read(self, name: str) -> memoryview:
        """Read a whole file. Raises FileNotFoundError."""
        with self._files.open_input_file(f"{self._root}/{name}") as file:
            return memoryview(file.read_buffer())

    def read_pieces(self, name: str, piece_bytes: int) -> Iterator[bytes]:
        """Yield a file's contents in pieces. Raises FileNotFoundError."""
        with self._files.open_input_file(f"{self._root}/{name}") as file:
            while piece := file.read(piece_bytes):
                yield piece

    def size_bytes(self, name: str) -> int:
        """Return a file's size. Raises FileNotFoundError."""
        with self._files.open_input_file(f"{self._root}/{name}") as file:
            return int(file.size())

    def names(self) -> set[str]:
        """List all file names. Cost: one listing."""
        found = self._files.get_file_info(fs.FileSelector(self._root, allow_not_found=True))
        return {info.base_name for info in found if info.is_file and info.extension != "tmp"}

    def remove(self, name: str) -> None:
        """Delete a file if it exists."""
        with suppress(FileNotFoundError):
            self._files.delete_file(f"{self._root}/{name}")
