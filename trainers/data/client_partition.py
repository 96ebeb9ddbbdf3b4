"""Partitioning of a dataset among simulated federated clients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from heapq import heapify, heapreplace
from typing import Any, Protocol, TypeAlias

import msgspec
import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, Subset

from ripieno.trainers.data.class_labels import ReadClass, read_classes, read_column
from ripieno.trainers.errors import ClientIdsMissing, DataInvalid, LabelsMissing, PartitionImpossible
from ripieno.trainers.rng_seeding import derive_seed


class Iid(msgspec.Struct, frozen=True, tag_field="kind", tag="iid"):
    """An IID partition. Client sizes differ by at most one.

    Attributes:
        clients: Number of clients, >= 1.
        seed: In [0, 2^63).
        minimum: Minimum samples per client, >= 1.
    """

    clients: int
    seed: int
    minimum: int = 1


class Dirichlet(msgspec.Struct, frozen=True, tag_field="kind", tag="dirichlet"):
    """Label skew: each class is divided among the clients in proportions drawn from a symmetric Dirichlet.

    With `alpha` = 0.1 a client has one or two classes; 100 is nearly IID. For `by` see `read_classes`; for the other
    fields see `Iid`.
    Source: Hsu, Qi, Brown 2019, arXiv:1909.06335; per class over clients, as in FedLAW's code.
    """

    clients: int
    seed: int
    alpha: float
    minimum: int = 1
    by: str = ""


class Shards(msgspec.Struct, frozen=True, tag_field="kind", tag="shards"):
    """Samples are sorted by class and cut into equal shards, and every client gets `each` >= 1 of them.

    For `by` see `read_classes`; for the other fields see `Iid`.
    Source: McMahan et al. 2017, arXiv:1602.05629, section 3.
    """

    clients: int
    seed: int
    each: int
    minimum: int = 1
    by: str = ""


class Quantity(msgspec.Struct, frozen=True, tag_field="kind", tag="quantity"):
    """Quantity skew: IID clients whose sizes are drawn from a symmetric Dirichlet.

    With `alpha` = 0.1 a few clients have nearly everything; 100 gives nearly equal sizes. For the other fields see
    `Iid`.
    Source: Li et al. 2022, arXiv:2102.02079, section IV.
    """

    clients: int
    seed: int
    alpha: float
    minimum: int = 1


class Drawn(msgspec.Struct, frozen=True, tag_field="kind", tag="drawn"):
    """Each client draws `samples` >= 1 samples with replacement, which allows any number of clients.

    `alpha` > 0 is the Dirichlet concentration of a client's class proportions; None uses those of the dataset. For `by`
    see `read_classes`; for the other fields see `Iid`.
    """

    clients: int
    seed: int
    samples: int
    alpha: float | None = None
    by: str = ""


class Natural(msgspec.Struct, frozen=True, tag_field="kind", tag="natural"):
    """The dataset assigns the samples to clients; see `read_clients`. `clients` must match their number."""

    clients: int
    by: str = ""


Partition: TypeAlias = Iid | Dirichlet | Shards | Quantity | Drawn | Natural


def partition_dataset(
    description: Partition, dataset: Dataset[Any], read_class: ReadClass | None = None
) -> ClientIndices:
    """Partition a dataset. The result is the same on every machine with the same data.

    Except with `Drawn`, each sample belongs to exactly one client. A client below the minimum gets random samples from
    the currently largest client.

    Raises:
        PartitionImpossible: There are too few samples.
        LabelsMissing: The partition needs classes, and the dataset has none.
        ClientIdsMissing: A natural partition has no client ids, or the wrong number of them.
    Cost: 30 ms for 55,000 samples, and 8 bytes per sample and per client; `Drawn` stores nothing per client.
    """
    if isinstance(description, Natural):
        return _split_by_client(read_clients(dataset, description.by, read_class)[1], description.clients)
    samples = len(dataset)  # type: ignore[arg-type]  # torch's Dataset does not declare __len__
    if isinstance(description, Drawn):
        classes = [np.arange(samples)]
        if description.alpha is not None:
            classes = _group_by_class(read_classes(dataset, description.by, read_class).numpy())
        return SampledClients(description.clients, description.seed, description.samples, classes, description.alpha)
    if samples < description.clients * description.minimum:
        raise PartitionImpossible(samples, description.clients, description.minimum)
    random = np.random.default_rng(derive_seed(description.seed, "partition", 0))
    match description:
        case Iid(clients=clients):
            return DisjointClients.from_parts(np.array_split(random.permutation(samples), clients))
        case Dirichlet(clients=clients, alpha=alpha, by=by):
            parts = _split_by_class(
                read_classes(dataset, by, read_class).numpy(), random, lambda: random.dirichlet([alpha] * clients)
            )
        case Shards(clients=clients, each=each, by=by):
            parts = _split_into_shards(read_classes(dataset, by, read_class).numpy(), random, clients, each)
        case Quantity(clients=clients, alpha=alpha):
            parts = _cut(random.permutation(samples), random.dirichlet([alpha] * clients))
    return DisjointClients.from_parts(_enforce_minimum(parts, description.minimum, random))


def partition(description: Partition, dataset: Dataset[Any]) -> tuple[Tensor, ...]:
    """Return the sample indices of every client as a tuple."""
    clients = partition_dataset(description, dataset)
    return tuple(clients[number] for number in range(len(clients)))


def _split_by_client(owners: Tensor, clients: int) -> DisjointClients:
    found = int(owners.max()) + 1
    if found != clients:
        raise ClientIdsMissing(
            f"the dataset has {found:,} clients, but the spec asks for {clients:,}; "
            f"use {found:,} clients in `federate`, or {found:,} sources in `merge`"
        )
    return DisjointClients.from_client_ids(owners, clients)


def count_client_labels(parts: Sequence[Tensor], labels: Tensor) -> Tensor:
    """Count samples per client and class: int64 [clients, classes], in ascending label order."""
    classes, positions = torch.unique(labels, return_inverse=True)
    owner: Tensor = torch.repeat_interleave(torch.tensor([len(part) for part in parts]))
    cells = owner * len(classes) + positions[torch.cat(list(parts))]
    counts: Tensor = cells.bincount(minlength=len(parts) * len(classes)).view(len(parts), len(classes))
    return counts


def _split_by_class(
    labels: np.ndarray[Any, Any], random: np.random.Generator, shares: Callable[[], np.ndarray[Any, Any]]
) -> list[np.ndarray[Any, Any]]:
    """Shuffle each class and split it in proportions that are drawn separately for each class."""
    pieces = [_cut(random.permutation(members), shares()) for members in _group_by_class(labels)]
    return [np.concatenate(client_pieces) for client_pieces in zip(*pieces, strict=True)]


def _split_into_shards(
    labels: np.ndarray[Any, Any], random: np.random.Generator, clients: int, per_client: int
) -> list[np.ndarray[Any, Any]]:
    ordered = np.concatenate([random.permutation(members) for members in _group_by_class(labels)])
    shards = np.array_split(ordered, clients * per_client)
    return [np.concatenate([shards[i] for i in ids]) for ids in random.permutation(len(shards)).reshape(-1, per_client)]


def _group_by_class(labels: np.ndarray[Any, Any]) -> list[np.ndarray[Any, Any]]:
    """Return the sample indices of each class."""
    return [np.flatnonzero(labels == label) for label in np.unique(labels)]


def _cut(samples: np.ndarray[Any, Any], shares: np.ndarray[Any, Any]) -> list[np.ndarray[Any, Any]]:
    """Split the samples in these proportions."""
    return np.split(samples, np.rint(np.cumsum(shares)[:-1] * len(samples)).astype(np.int64))


def _enforce_minimum(
    parts: Sequence[np.ndarray[Any, Any]], minimum: int, random: np.random.Generator
) -> list[np.ndarray[Any, Any]]:
    """Move samples from the largest clients to those below the minimum. Cost: O(log clients) per move."""
    shuffled = [random.permutation(part).tolist() for part in parts]
    largest = [(-len(client), number) for number, client in enumerate(shuffled)]  # a heap whose sizes may be stale
    heapify(largest)
    for client in shuffled:
        while len(client) < minimum:
            size, number = largest[0]
            if -size != len(shuffled[number]):
                heapreplace(largest, (-len(shuffled[number]), number))
                continue
            client.append(shuffled[number].pop())
    return [np.array(client, dtype=np.int64) for client in shuffled]


def read_clients(dataset: Dataset[Any], by: str = "", read_class: ReadClass | None = None) -> tuple[list[str], Tensor]:
    """Return the clients' sorted names, and each sample's index into them, int64 [samples].

    Uses the column `by` (see `read_column`), else the attribute `clients` (one number or string per sample), else the
    method `client_of(index)`.

    Raises:
        ClientIdsMissing: The dataset has none of them, or not one value per sample.
    """
    owners = _read_owner_column(dataset, by, read_class) if by else _read_declared_owners(dataset)
    names, numbers = np.unique(owners, return_inverse=True)
    return [*map(str, names)], torch.from_numpy(numbers)


def _read_owner_column(dataset: Dataset[Any], by: str, read_class: ReadClass | None) -> np.ndarray[Any, Any]:
    try:
        owners = read_column(dataset, by, read_class)
    except (LabelsMissing, DataInvalid) as error:
        raise ClientIdsMissing(f"the dataset's column {by!r} cannot be read: {error.problem}") from error
    for row, owner in enumerate(owners.tolist(), 1):
        if owner is None or str(owner) in ("", "nan"):
            raise ClientIdsMissing(f"row {row:,} has no value in the column {by!r}")
    return owners


def _read_declared_owners(dataset: Dataset[Any]) -> np.ndarray[Any, Any]:
    if isinstance(dataset, Subset):
        return _read_declared_owners(dataset.dataset).take(np.asarray(dataset.indices, dtype=np.int64))
    count = len(dataset)  # type: ignore[arg-type]  # torch's Dataset does not declare __len__
    if hasattr(dataset, "clients"):
        names = np.asarray(dataset.clients)
    elif hasattr(dataset, "client_of"):
        names = np.asarray([dataset.client_of(index) for index in range(count)])
    else:
        raise ClientIdsMissing(
            "the dataset has neither an attribute `clients` nor a method `client_of`; "
            "add one that gives each sample's client ID, or in `federate` name a column, as in {natural: {by: region}}"
        )
    if names.shape != (count,):
        raise ClientIdsMissing(
            f"the dataset's `clients` has shape {list(names.shape)} for {count:,} samples, but must hold one client "
            "ID per sample"
        )
    return names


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
        draws = [
            members[random.integers(len(members), size=n)] for members, n in zip(self.classes, counts, strict=True)
        ]
        return torch.from_numpy(np.sort(np.concatenate(draws)))
