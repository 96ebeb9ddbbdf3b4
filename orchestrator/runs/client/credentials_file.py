"""Access files: a controller's address and credentials. Anyone who can read one can use it."""

from __future__ import annotations

import os
import re
import ssl
from pathlib import Path
from typing import Self

import msgspec

from ripieno.orchestrator.engine.storage.run_folder import CONTROLLER_FOLDER
from ripieno.orchestrator.engine.storage.safe_file_writes import private_files, read_file, write_durably
from ripieno.orchestrator.engine.storage.uris import require_path
from ripieno.orchestrator.errors import BadInput
from ripieno.trainers.yaml_reader import MAX_BYTES

FOLDER = CONTROLLER_FOLDER
"""The controller's subfolder of a state folder. It exists once a controller has run there."""

TEMPORARY_LOCK = "temporary.lock"
"""The file in that subfolder that `ripieno submit --local` locks."""

FILE = "access.json"
VARIABLE = "RIPIENO_ACCESS"
"""Environment variable with the access file of a remote controller."""


class ControllerUnreachable(BadInput):
    """The controller of an access file is unreachable, or a state folder has none."""

    def __init__(self, file: str) -> None:
        super().__init__(file)
        self.file = file

    def __str__(self) -> str:
        folder = Path(self.file).parent
        if folder.name != FOLDER:
            return (
                f"the controller named in the access file {self.file} does not respond. Check that it is running and "
                "reachable from here."
            )
        return (
            f"no controller is running for {folder.parent}. Start one in another terminal and try again: "
            f"ripieno controller --local --state {folder.parent}"
        )


class AccessFileInvalid(ControllerUnreachable):
    """An access file cannot be read or parsed."""

    def __init__(self, file: str, problem: str) -> None:
        super().__init__(file)
        self.args, self.problem = (file, problem), problem

    def __str__(self) -> str:
        return f"{self.file} {self.problem}. Use the complete output of `ripieno access USER` as the access file."


class Access(msgspec.Struct, frozen=True):
    """The content of an access file.

    Attributes:
        address: The controller's host:port.
        token: The user's secret token.
        certificate: The controller's PEM certificate.
    """

    address: str
    token: str
    certificate: str

    @classmethod
    def read(cls, file: Path) -> Self:
        """Read an access file.

        Args:
            file: Its path.

        Returns:
            Its content.

        Raises:
            AccessFileInvalid: The file cannot be read or parsed.
            ControllerUnreachable: The path is in a state folder that has no controller.
        """
        try:
            content = read_file(require_path("file", file), MAX_BYTES + 1)  # never from a pipe, which could block
            if len(content) > MAX_BYTES:
                raise AccessFileInvalid(str(file), f"is larger than the maximum of {MAX_BYTES:,} bytes")
            access = msgspec.json.decode(content.decode("utf-8-sig"), type=cls)
        except OSError as error:
            if isinstance(error, FileNotFoundError | NotADirectoryError) and file.parent.name == FOLDER:
                raise ControllerUnreachable(str(file)) from None
            raise AccessFileInvalid(str(file), f"cannot be read: {error.strerror}") from None
        except UnicodeDecodeError:
            raise AccessFileInvalid(str(file), "is not valid UTF-8") from None
        except (msgspec.DecodeError, RecursionError) as error:
            raise AccessFileInvalid(str(file), f"is not a valid access file: {error}") from None
        if problem := access._find_problem():
            raise AccessFileInvalid(str(file), problem)
        return access

    def _find_problem(self) -> str:
        """Describe a field that would otherwise look like an unreachable controller, or return ""."""
        if not re.fullmatch(r"[!-~]+:\d{1,5}", self.address) or self.address.startswith(("http:", "https:")):
            return f"has the address {self.address[:100]!r}, which is not HOST:PORT"
        if not re.fullmatch(r"[!-~]+", self.token):
            return "has a damaged token"
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=self.certificate)
        except ssl.SSLError, TypeError, ValueError:
            return "has a damaged certificate"
        return ""

    def write(self, file: Path) -> None:
        """Write an access file that only its owner can read.

        Args:
            file: Its path.

        Raises:
            OSError: The file cannot be written.
        """
        with private_files():
            write_durably(require_path("file", file), [msgspec.json.encode(self)])


def get_local_access_file(state: Path) -> Path:
    """Return the access file of a state folder's controller."""
    return state.resolve() / FOLDER / FILE


def is_remote(state: Path) -> bool:
    """Return whether RIPIENO_ACCESS names a controller other than the state folder's."""
    return find_access_file(state) != get_local_access_file(state)


def find_access_file(state: Path) -> Path:
    """Return the access file in RIPIENO_ACCESS, or else the state folder's."""
    named = os.environ.get(VARIABLE)
    return require_path(VARIABLE, named) if named else get_local_access_file(state)
