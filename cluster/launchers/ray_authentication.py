"""Whether a Ray cluster asks for its token."""

from __future__ import annotations

import os
from typing import Any

import grpc

QUERY = "/ray.rpc.NodeInfoGcsService/GetAllNodeInfo"
TIMEOUT_S = 3.0


def is_open_to_all(address: str) -> bool:
    """Return whether the head answers a query without a token. If that cannot be told, RAY_AUTH_MODE decides."""
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        query: Any = channel.unary_unary(QUERY)
        try:
            query(b"", timeout=TIMEOUT_S)
        except grpc.RpcError as error:
            return error.code() is not grpc.StatusCode.UNAUTHENTICATED and os.environ.get("RAY_AUTH_MODE") != "token"
    return True
