"""The hosts and GPUs of a script's ranks."""

from __future__ import annotations

import socket
from collections.abc import Sequence

import msgspec
import torch

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.scripts.ranks.rank_state import format_ranks
from ripieno.trainers.gradient_exchange import nccl_backend
from ripieno.trainers.gradient_exchange.process_group import Group


def check_placement(group: Group, ranks: Sequence[int], device: torch.device) -> int:
    """Return the number of ranks on this host. All members of the group call this.

    Raises:
        LoopError: Several ranks have the same GPU, which NCCL does not allow.
    """
    host = socket.gethostname()
    messages = group.gather(msgspec.msgpack.encode((host, _identify_gpu(device))))
    places = [msgspec.msgpack.decode(message, type=tuple[str, str]) for message in messages]
    users: dict[tuple[str, str], list[int]] = {}
    for rank, place in zip(ranks, places, strict=True):
        users.setdefault(place, []).append(rank)
    for (name, gpu), sharing in users.items():
        if gpu and len(sharing) > 1:
            raise LoopError(
                f"{format_ranks(sharing)} would share the GPU {gpu} on {name}, but NCCL needs one for each rank. If "
                f"there are that many, pass `--gpus {len(ranks)}` to `ripieno run`, and move the model to the GPU with "
                "the index LOCAL_RANK. Otherwise start fewer ranks, or keep the model on the CPU."
            )
    return sum(name == host for name, _ in places)


def _identify_gpu(device: torch.device) -> str:
    """Return the GPU's UUID, which does not depend on CUDA_VISIBLE_DEVICES; empty if there is none."""
    if not nccl_backend.is_used_for(device):
        return ""
    return str(getattr(torch.get_device_module(device).get_device_properties(device), "uuid", ""))
