"""Compact storage of each client's sample indices, without a Python object per client."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from ripieno.trainers.randomness import derive_seed


class ClientIndices(Protocol):
    """Maps a client number, from 0, to its ascending int64 sample indices."""

    def __len__(self) -> int: ...

    def __getitem__(self, number: int) -> Tensor:
        """Return a client's sample indices. Raises IndexError."""


@dataclass(frozen=True, slots=True)
class DisjointClients:
    """Disjoint clients: their concatenated `indices`, int64 [samples], and each client's end offset in `ends`."""

    indices: Tensor
    ends: Tensor

    @classmethod
    def from_client_ids(cls, owners: Tensor, clients: int) -> DisjointClients:
        """Build from each sample's client, int64 [samples], in [0, clients)."""
        return cls(owners.argsort(stable=True), owners.bincount(minlength=clients).cumsum(0))

    @classmethod
    def from_parts(cls, parts: Sequence[np.ndarray[Any, Any]]) -> DisjointClients:
        owners = np.empty(sum(map(len, parts)), dtype=np.int64)
        owners[np.concatenate(parts)] = np.repeat(np.arange(len(parts)), [len(part) for part in parts])
        return cls.from_client_ids(torch.from_numpy(owners), len(parts))

    def __len__(self) -> int:
        return len(self.ends)

    def __getitem__(self, number: int) -> Tensor:
        return self.indices[self.ends[number - 1] if number else 0 : self.ends[number]]


@dataclass(frozen=True, slots=True)
class SampledClients:
    """Clients that each draw `samples` samples on demand, with replacement.

    Attributes:
        classes: Sample indices of each class; a single entry if classes are ignored.
        alpha: Dirichlet concentration, see `Drawn`; None draws in proportion to the class sizes.
    """

    clients: int
    seed: int
    samples: int
    classes: Sequence[np.ndarray[Any, Any]]
    alpha: float | None

    def __len__(self) -> int:
        return self.clients

    def __getitem__(self, number: int) -> Tensor:
        if not 0 <= number < self.clients:
            raise IndexError(number)
        random = np.random.default_rng(derive_seed(self.seed, "client", number))
        sizes = np.array([len(members) for members in self.classes])
        even = sizes / sizes.sum()
        shares = even if self.alpha is None else random.dirichlet(self.alpha * len(sizes) * even)
        counts = random.multinomial(self.samples, shares)
        drawn = [
            members[random.integers(len(members), size=n)] for members, n in zip(self.classes, counts, strict=True)
        ]
        return torch.from_numpy(np.sort(np.concatenate(drawn)))
