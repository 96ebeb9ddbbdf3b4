"""The task's view of a client, and the state that the task keeps on it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from ripieno.trainers.errors import HookInvalid
from ripieno.trainers.tasks.federated_client import FederatedClient, provide_client
from ripieno.trainers.tensors.device_transfer import copy_to_device, copy_to_host
from ripieno.trainers.tensors.safetensors_encoding import Tensors, is_storable
from ripieno.trainers.training.training_step import TrainedModel
from ripieno.trainers.weights.flat_parameter_layout import BUFFER, PARAMETERS

OWN, STATE = "own", "state."
"""The value that a client keeps, and the prefix of `FederatedClient.state` in it."""


@contextmanager
def enter_client(
    name: str, round_: int, model: TrainedModel, weights: Tensors, own: Tensors | None = None
) -> Iterator[FederatedClient]:
    """Tell the task which client it runs on. `own` is None if the run keeps no state."""
    layout, device = model.layout, model.trained[0].device

    def load_weights() -> dict[str, Tensor]:
        named = dict(zip((piece.name for piece in layout.pieces), layout.views(weights[PARAMETERS]), strict=True))
        named |= {buffer: weights[BUFFER + buffer] for buffer in layout.buffers}
        return {key: copy_to_device(tensor, device) for key, tensor in named.items()}

    stored = {k.removeprefix(STATE): copy_to_device(t, device) for k, t in (own or {}).items() if k.startswith(STATE)}
    client = FederatedClient()
    client.id, client.round, client._load_weights = name, round_, load_weights
    client._stored = None if own is None else dict(sorted(stored.items()))
    with provide_client(lambda: client):
        yield client


def export_state(client: FederatedClient) -> Tensors:
    """Return a copy of the client's state, for the value OWN. Raises HookInvalid."""
    for name, tensor in client.state.items():
        is_plain = isinstance(tensor, Tensor) and tensor.layout is torch.strided and is_storable(tensor.dtype)
        if not (is_plain and isinstance(name, str)):
            problem = (
                f"put {type(tensor).__name__} data into client.state[{name!r}]. Store dense tensors under string keys"
            )
            raise HookInvalid("The task", problem)
    dense = torch.contiguous_format
    return copy_to_host({STATE + name: t.detach().clone(memory_format=dense) for name, t in client.state.items()})
