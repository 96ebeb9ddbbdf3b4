"""The federated client on whose data a task's methods are running."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from types import MappingProxyType

from torch import Tensor

_getters: list[Callable[[], FederatedClient]] = []  # not per thread: a backward pass may repeat a forward pass


class FederatedClient:
    """A client during its local training or its evaluation. Its tensors are on the model's device.

    Attributes:
        id: The site's name, or the simulated client's number as a string.
        round: The round, from 1.
    """

    id: str
    round: int
    _load_weights: Callable[[], dict[str, Tensor]]
    _stored: dict[str, Tensor] | None

    @cached_property
    def start_weights(self) -> Mapping[str, Tensor]:
        """The trainable parameters and the buffers that the client started the round with, by name."""
        return MappingProxyType(self._load_weights())

    @property
    def previous_state(self) -> Mapping[str, Tensor]:
        """`state` as it was at the start of the round. Empty in the client's first round. Do not modify it.

        Raises:
            RuntimeError: `federate.client_state` is not set.
        """
        if self._stored is None:
            raise RuntimeError("the client's state is not kept in this run. Set federate.client_state: true")
        return MappingProxyType(self._stored)

    @cached_property
    def state(self) -> dict[str, Tensor]:
        """Tensors by name. With `federate.client_state`, their values after the last local step are kept."""
        return {name: tensor.clone() for name, tensor in self.previous_state.items()}


def get_federated_client() -> FederatedClient | None:
    """Get the client on whose data a method of the task, such as `loss` or `fit_client`, is running.

    Returns:
        The client, or None on the server, in the dry run and outside federated learning.
    """
    return _getters[-1]() if _getters else None


@contextmanager
def provide_client(get: Callable[[], FederatedClient]) -> Iterator[None]:
    """Make `get_federated_client` call `get` within the block."""
    _getters.append(get)
    try:
        yield
    finally:
        _getters.pop()
