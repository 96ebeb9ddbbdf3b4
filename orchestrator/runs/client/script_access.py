"""The credential with which a submitted script attaches its own runs to the queue, and its connection."""

from __future__ import annotations

import hmac
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from socket import gethostname

import msgspec

from ripieno.cluster.runtime_environment import (
    ENGINE_VARIABLE,
    PRIVATE_RAY_ENV,
    SCRIPT_VARIABLE,
    SUBMITTED_VARIABLE,
    is_confined,
)
from ripieno.orchestrator.runs.client.credentials_file import Access, ControllerUnreachable
from ripieno.orchestrator.runs.client.grpc_connection import LOOPBACK, Connection
from ripieno.protos import controller_pb2 as pb

TOKEN_PREFIX = "script:"


class ScriptAccess(msgspec.Struct, frozen=True):
    """The content of `SCRIPT_VARIABLE`.

    Attributes:
        file: The access file of its engine, which has its new address after a restart.
        host: The host name of the script's engine.
        has_private_ray: The controller uses its own machine.
    """

    access: Access
    file: str
    host: str
    has_private_ray: bool

    @property
    def is_reachable(self) -> bool:
        """False if the controller listens only on the loopback interface of another host."""
        return self.host == gethostname() or not self.access.address.startswith(LOOPBACK)


def make_script_token(state_token: str, run: str, submitted_s: float) -> str:
    """Return the token of a run's script. A later run of the same name has another."""
    signature = hmac.digest(state_token.encode(), f"{run} {submitted_s:.3f}".encode(), "sha256")
    return f"{TOKEN_PREFIX}{run}:{signature.hex()}"


def make_script_variables(run: str) -> Mapping[str, str]:
    """Return the variable for the command of this engine, if a controller started the engine."""
    if SUBMITTED_VARIABLE not in os.environ:
        return {}
    file = os.environ[ENGINE_VARIABLE]
    try:
        access = Access.read(Path(file))
    except ControllerUnreachable:  # no command waits for the controller
        return {}
    if not is_confined():  # else it has that token itself
        token = make_script_token(access.token, run, float(os.environ[SUBMITTED_VARIABLE]))
        access = msgspec.structs.replace(access, token=token)
    script = ScriptAccess(access, file, gethostname(), PRIVATE_RAY_ENV in os.environ)
    return {SCRIPT_VARIABLE: msgspec.json.encode(script).decode()}


def read_script_access() -> ScriptAccess | None:
    """Return the credential of this process, if it belongs to a submitted command."""
    text = os.environ.get(SCRIPT_VARIABLE)
    return msgspec.json.decode(text, type=ScriptAccess) if text else None


class ScriptConnection(Connection):
    """The calls of a script whose process is a run's engine. With `access`, the file only provides a newer address."""

    def __init__(self, file: Path, access: Access | None = None) -> None:
        super().__init__(file, None)
        self.file = file
        self._access = access

    def attach(self, request: pb.AttachRequest) -> pb.AttachResponse:
        response: pb.AttachResponse = self._call_with_failover("Attach", request)
        return response

    def beat(self, request: pb.AttachedProgress) -> pb.AttachedOrder:
        order: pb.AttachedOrder = self._call_with_failover("BeatAttached", request)
        return order

    def _read_access(self) -> Access:
        if self._access is None:
            return super()._read_access()
        with suppress(ControllerUnreachable):
            return msgspec.structs.replace(self._access, address=Access.read(self.file).address)
        return self._access
