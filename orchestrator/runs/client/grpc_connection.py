"""The client's gRPC connection to a controller, which follows a failover."""

from __future__ import annotations

import getpass
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

import grpc
import msgspec

from ripieno.orchestrator.runs.client.credentials_file import Access, AccessFileInvalid, ControllerUnreachable
from ripieno.orchestrator.runs.client.errors import NotSubmitted, Refused, TooManyRequests
from ripieno.protos.controller_pb2_grpc import ControllerStub

SERVER_NAME = "ripieno-controller"
"""The name in a controller's certificate, regardless of its address."""

LOOPBACK = ("127.", "localhost:", "[::1]:")
PATIENCE_S = 35.0
SPECIAL_PATIENCE_S = {
    "Beat": 2.0,
    "BeatAttached": 5.0,
    "Delete": 600.0,
    "Execute": None,
    "GetPage": 150.0,
    "SubmitAll": 600.0,
}
"""Timeouts of a call (the database may be locked for 30 s), and of the calls that are quicker or slower."""

USER = "ripieno-user"
"""Metadata key with the caller's user name. It is trusted only with the state folder's token."""

RATE_LIMIT_KEY = "ripieno-rate-limit"
"""Trailing metadata key of a call that was rejected for exceeding the rate limit."""

PROTOCOL_KEY, PROTOCOL = "ripieno-protocol", "1"
"""Metadata key and protocol version. Raise the version for any incompatible change to protos/controller.proto."""

CHANNEL_OPTIONS = (
    ("grpc.ssl_target_name_override", SERVER_NAME),
    ("grpc.max_receive_message_length", -1),  # long queues
    # notice within 10 s that the leader's host has vanished, and reconnect without another channel's backoff
    ("grpc.keepalive_time_ms", 5000),
    ("grpc.keepalive_timeout_ms", 5000),
    ("grpc.http2.ping_timeout_ms", 5000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.min_reconnect_backoff_ms", 10_000),  # gRPC's name for the connect timeout
    ("grpc.use_local_subchannel_pool", 1),
)


class Connection:
    """Base class of `Client`. Thread-safe. `token` replaces the one in the access file."""

    def __init__(self, access_file: Path, token: str | None) -> None:
        self._file, self._token = access_file, token
        self._connected: tuple[Access, ControllerStub] | None = None

    def _call_with_failover(self, call: str, message: Any) -> Any:
        """Call the controller, and again if it is unreachable and the access file has changed."""
        access, stub = self._connected or self._connect(self._read_access())
        try:
            return self._call(access, stub, call, message)
        except ControllerUnreachable:
            self._connected = None
            if (current := self._read_access()) == access:
                raise
            return self._call(*self._connect(current), call, message)

    def _connect(self, access: Access) -> tuple[Access, ControllerStub]:
        self._connected = connected = access, ControllerStub(_open_channel(access))
        return connected

    def _call(self, access: Access, stub: ControllerStub, call: str, message: Any) -> Any:
        metadata = (
            ("authorization", f"Bearer {access.token}"),  # gRPC's call credentials would start a thread per call
            (USER, quote(_get_user_name())),
            (PROTOCOL_KEY, PROTOCOL),
        )
        with self._convert_errors():
            return getattr(stub, call)(message, timeout=SPECIAL_PATIENCE_S.get(call, PATIENCE_S), metadata=metadata)

    def _read_access(self) -> Access:
        access = Access.read(self._file)
        if self._token is None:
            return access
        if not re.fullmatch(r"[!-~]*", self._token):  # gRPC cannot send it
            raise Refused("the token contains spaces or other invalid characters; copy it from the access file")
        return msgspec.structs.replace(access, token=self._token)

    @contextmanager
    def _convert_errors(self) -> Iterator[None]:
        try:
            yield
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                raise NotSubmitted(error.details() or "") from None
            is_foreign = re.search("certificate|bad_signature", error.details() or "", re.IGNORECASE)
            if error.code() is grpc.StatusCode.UNAVAILABLE and is_foreign:
                raise AccessFileInvalid(str(self._file), "has the certificate of another controller") from None
            if error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
                raise ControllerUnreachable(str(self._file)) from None
            if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                raise Refused("the controller runs an older Ripieno, which lacks this feature; upgrade it") from None
            if any(item.key == RATE_LIMIT_KEY for item in error.trailing_metadata() or ()):
                raise TooManyRequests(error.details() or "") from None
            raise Refused(error.details() or error.code().name) from None


def _open_channel(access: Access) -> grpc.Channel:
    from ripieno.cluster.certificates.public_key_pinning import remove_expiry

    anchor = access.certificate
    with suppress(ValueError):  # gRPC rejects a malformed certificate
        anchor = remove_expiry(anchor)
    options = (*CHANNEL_OPTIONS, ("grpc.enable_http_proxy", int(not access.address.startswith(LOOPBACK))))
    return grpc.secure_channel(access.address, grpc.ssl_channel_credentials(anchor.encode()), options)


def _get_user_name() -> str:
    """Return the user name, or the uid in a container where it has no name."""
    try:
        return getpass.getuser()
    except KeyError, OSError:
        return str(os.getuid())
