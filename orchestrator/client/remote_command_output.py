"""Reception of the output and files of a command that the controller runs."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from ripieno.orchestrator.errors import RipienoError
from ripieno.protos import controller_pb2 as pb


class TransferFailed(RipienoError):
    """The controller's response is incomplete or invalid."""

    def __str__(self) -> str:
        return f"the controller's response {self.args[0]}, so nothing was written. Try again."


def receive_output(
    responses: Iterable[pb.ExecuteResponse], target: Path | None, write: Callable[[bytes, bytes], None]
) -> int:
    """Pass stdout and stderr to `write`, store the files at `target` once all have arrived, and return the exit code.

    Raises:
        TransferFailed: The responses ended early, or name a file outside the target.
        OSError: The target cannot be written.
    """
    with ExitStack() as stack:
        received = file = None
        buffered = b""  # stdout announces the files, so it is written after they are stored
        for response in responses:
            buffered += response.stdout if target else b""
            write(b"" if target else response.stdout, response.stderr)
            if response.file:
                if target is None or Path(response.file).is_absolute() or ".." in Path(response.file).parts:
                    raise TransferFailed(f"has the unexpected file {response.file!r}")
                if received is None:
                    target.parent.mkdir(parents=True, exist_ok=True)
                    parent = None if response.file == "." else target.parent  # a folder is renamed, a file copied
                    received = Path(stack.enter_context(TemporaryDirectory(prefix=".ripieno-", dir=parent)), "output")
                if file is not None:
                    file.close()
                (received / response.file).parent.mkdir(parents=True, exist_ok=True)
                file = stack.enter_context((received / response.file).open("wb"))
            if file is not None:
                file.write(response.data)
            if response.HasField("exit_code"):
                if file is not None and received is not None and target is not None:
                    file.close()
                    (Path.rename if received.is_dir() else shutil.copyfile)(received, target)
                write(buffered, b"")
                return response.exit_code
    raise TransferFailed("ended early")
