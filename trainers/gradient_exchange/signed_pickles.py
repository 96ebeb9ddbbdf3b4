"""Signatures for what ranks send each other, since anyone who reaches a port of torch.distributed can write to it.

PyTorch's own collectives of objects unpickle whatever arrives, so Ripieno uses the ones below.
"""

from __future__ import annotations

import hmac
import pickle
from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ripieno.trainers.errors import TrainersError

SIGNATURE_BYTES = 32


class SignatureInvalid(TrainersError):
    """A message was not signed with this rank's key, so it was not read."""

    def __str__(self) -> str:
        return (
            "a message from another rank has a wrong signature. If Ripieno has not started the ranks and their hosts "
            "share no home folder, copy one file of random bytes to each host, and set RIPIENO_KEY_FILE to its path. "
            "Otherwise, another program writes to this job's ports"
        )


def compute_signature(key: bytes, parts: Iterable[bytes | memoryview]) -> bytes:
    """Return the HMAC-SHA256 of a sequence of byte strings."""
    signature = hmac.new(key, digestmod="sha256")
    for part in parts:
        signature.update(len(part).to_bytes(8))
        signature.update(part)
    return signature.digest()


def require_signature(key: bytes, parts: Iterable[bytes | memoryview], signature: bytes) -> None:
    """Raise SignatureInvalid unless `compute_signature` gives this signature."""
    if not hmac.compare_digest(compute_signature(key, parts), signature):
        raise SignatureInvalid


def sign(key: bytes, message: bytes) -> bytes:
    return compute_signature(key, [message]) + message


def verify(key: bytes, signed: bytes) -> bytes:
    """Return the message that `sign` got. Raises SignatureInvalid."""
    message = signed[SIGNATURE_BYTES:]
    require_signature(key, [message], signed[:SIGNATURE_BYTES])
    return message


def dump_signed(key: bytes, value: object) -> bytes:
    return sign(key, pickle.dumps(value))


def load_signed(key: bytes, signed: bytes) -> Any:
    """Return the value that `dump_signed` got. Raises SignatureInvalid before anything is unpickled."""
    return pickle.loads(verify(key, signed))


def all_gather_signed(key: bytes, value: object) -> list[Any]:
    """Return the value of each rank of the default process group. Raises SignatureInvalid."""
    device = _choose_device()
    data = dump_signed(key, value)
    own = torch.tensor([len(data)], device=device)
    gathered = [torch.zeros_like(own) for _ in range(dist.get_world_size())]
    dist.all_gather(gathered, own)
    sizes = torch.cat(gathered).tolist()
    own = _to_tensor(data.ljust(max(sizes)), device)
    gathered = [torch.empty_like(own) for _ in sizes]
    dist.all_gather(gathered, own)
    return [load_signed(key, part[:size].cpu().numpy().tobytes()) for part, size in zip(gathered, sizes, strict=True)]


def broadcast_signed(key: bytes, value: object, source: int = 0, device: torch.device | None = None) -> Any:
    """Return the value of one rank of the default process group. Raises SignatureInvalid."""
    device = device or _choose_device()
    is_source = dist.get_rank() == source
    data = dump_signed(key, value) if is_source else b""
    dist.broadcast(size := torch.tensor([len(data)], device=device), source)
    dist.broadcast(tensor := _to_tensor(data.ljust(int(size)), device), source)
    return value if is_source else load_signed(key, tensor.cpu().numpy().tobytes())


def _choose_device() -> torch.device:
    """Return the CPU if the default process group has a backend for it, and otherwise the current GPU."""
    types = [backend.partition(":")[0] for backend in dist.get_backend_config().split(",")]
    return torch.device("cpu" if "cpu" in types else types[0])


def _to_tensor(data: bytes, device: torch.device) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8).to(device)
