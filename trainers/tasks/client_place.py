"""The current client's number, the number of clients and the model arguments, which the Flower adapter reads."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple


class ClientPlace(NamedTuple):
    """A client's number from 0, the number of clients, and the arguments of `Task.model`."""

    number: int
    population: int
    model: Mapping[str, Any]


_places: list[ClientPlace] = []


def get_client_place() -> ClientPlace:
    """Get the place of the client whose `Task.fit_client` or `Task.evaluate_client` is running.

    Raises:
        RuntimeError: No run has called either method.
    """
    if not _places:
        raise RuntimeError("there is no current client. Only a federated run can call fit_client and evaluate_client")
    return _places[-1]


@contextmanager
def provide_place(place: ClientPlace) -> Iterator[None]:
    """Make `get_client_place` return `place` within the block."""
    _places.append(place)
    try:
        yield
    finally:
        _places.pop()
