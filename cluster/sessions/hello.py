"""The first message of a stream, held to what the engine keeps of it: anybody may have sent it."""

from __future__ import annotations

from cluster.shared_memory import can_name
from protos import ripieno_pb2 as pb

SHOWN = 80
"""Characters of a name that will not do."""

ROLE_CHARACTERS = 64
PROCESS_BYTES = 64
LABELS_BYTES = 4096
SLOTS = 1 << 16
HELD = 1 << 16
"""Pieces of work, and values, that it may say it has: each is looked up."""


def unfit(hello: pb.Hello) -> str:
    """Why nobody could be known by this, whoever it is; "" if one can."""
    if not hello.worker:
        return "it did not say hello"
    if not (can_name(hello.worker) and hello.worker.isprintable()):
        return "its name will not do: one to 255 bytes that can be printed, no '/', no '.' at its beginning"
    if not (len(hello.role) <= ROLE_CHARACTERS and hello.role.isprintable()):
        return f"its role will not do: at most {ROLE_CHARACTERS} characters that can be printed"
    if len(hello.process) > PROCESS_BYTES:
        return f"its process is named by more than {PROCESS_BYTES} bytes"
    if hello.slots > SLOTS:
        return f"it offers {hello.slots} slots, and {SLOTS} at a time are the most"
    if max(len(hello.held), len(hello.values), len(hello.awaited)) > HELD:
        return f"it says that it has more than {HELD:,} pieces of work or values"
    if sum(len(key) + len(value) for key, value in hello.labels.items()) > LABELS_BYTES:
        return f"its labels are longer than {LABELS_BYTES} bytes"
    return ""
