"""Validation of a stream's first message, which is untrusted input."""

from __future__ import annotations

from ripieno.cluster.shared_memory import is_valid_name
from ripieno.protos import ripieno_pb2 as pb

MAX_SHOWN_CHARS = 80
"""Maximum characters of an invalid name to quote in a message."""

ROLE_CHARACTERS = 64
PROCESS_BYTES = 64
LABELS_BYTES = 4096
MAX_SLOTS = 1 << 16
MAX_HELD = 1 << 16
"""Maximum work items, and values, that a worker may claim to hold. Each costs a lookup."""


def check_hello(hello: pb.Hello) -> str:
    """Return why a Hello is malformed, or "" if it is well-formed."""
    if not hello.worker:
        return (
            "the connecting worker sent no Hello message, which must open a connection; "
            "check that the client is a Ripieno worker"
        )
    if not (is_valid_name(hello.worker) and hello.worker.isprintable()):
        return "the worker name must be printable and 1 to 255 bytes long, without '/' or a leading '.'"
    if not (len(hello.role) <= ROLE_CHARACTERS and hello.role.isprintable()):
        return f"the worker's role name must be at most {ROLE_CHARACTERS} printable characters"
    if len(hello.process) > PROCESS_BYTES:
        return (
            f"the connecting worker's process id exceeds {PROCESS_BYTES} bytes; "
            "this is an internal error, please report it"
        )
    if hello.slots > MAX_SLOTS:
        return (
            f"the worker offers to run {hello.slots} work items at once, but the maximum is {MAX_SLOTS}; "
            "this is an internal error, please report it"
        )
    if max(len(hello.held), len(hello.values), len(hello.awaited)) > MAX_HELD:
        return (
            f"the connecting worker reports more than the maximum of {MAX_HELD:,} unfinished work items or stored "
            "results; this is an internal error, please report it"
        )
    if sum(len(key) + len(value) for key, value in hello.labels.items()) > LABELS_BYTES:
        return f"the labels exceed {LABELS_BYTES} bytes"
    return ""
