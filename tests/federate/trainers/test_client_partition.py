"""Federated partitions are disjoint and seeded, and proxy sets are class-balanced."""

from __future__ import annotations

import pickle
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor
from torch.utils.data import Dataset, Subset, TensorDataset

from ripieno.testing.example_tasks import Digits
from ripieno.trainers import Split
from ripieno.trainers.data.class_labels import read_labels
from ripieno.trainers.data.client_partition import (
    Dirichlet,
    Drawn,
    Iid,
    Natural,
    Partition,
    Quantity,
    Shards,
    _enforce_minimum,
    count_client_labels,
    partition,
    partition_dataset,
)
from ripieno.trainers.data.proxy_sampling import sample_balanced
from ripieno.trainers.errors import ClientIdsMissing, LabelsMissing, PartitionImpossible


def labelled(labels: list[int] | Tensor) -> TensorDataset:
    return TensorDataset(torch.zeros(len(labels), 2), torch.as_tensor(labels))


label_lists = st.lists(st.integers(0, 4), min_size=1, max_size=200)


@st.composite
def partitions(draw: st.DrawFn) -> tuple[list[int], Partition]:
    """Draw labels and a feasible partition of them."""
    labels = draw(label_lists)
    minimum = draw(st.integers(1, max(1, len(labels) // 4)))
    clients = draw(st.integers(1, len(labels) // minimum))
    seed = draw(st.integers(0, 2**63 - 1))
    alpha = draw(st.floats(1e-3, 1e3))
    kinds: list[Partition] = [
        Iid(clients, seed, minimum),
        Dirichlet(clients, seed, alpha, minimum),
        Quantity(clients, seed, alpha, minimum),
        Shards(clients, seed, draw(st.integers(1, 3)), minimum),
    ]
    return labels, draw(st.sampled_from(kinds))


@given(partitions())
def test_each_sample_has_one_client_and_each_client_its_minimum(case: tuple[list[int], Partition]) -> None:
    labels, description = case
    parts = partition(description, labelled(labels))
    assert len(parts) == description.clients
    assert sorted(torch.cat(parts).tolist()) == list(range(len(labels)))
    assert all(len(part) >= description.minimum for part in parts)
    assert all(part.tolist() == sorted(part.tolist()) and part.dtype == torch.int64 for part in parts)


def test_the_largest_client_donates_samples_and_the_first_wins_a_tie() -> None:
    random = np.random.default_rng(0)
    sizes = random.integers(0, 12, 200)
    sizes[:3] = 40
    parts = np.split(np.arange(sizes.sum()), np.cumsum(sizes)[:-1])
    given_ = _enforce_minimum(parts, 5, np.random.default_rng(1))
    again = np.random.default_rng(1)
    held = [again.permutation(part).tolist() for part in parts]
    for client in held:
        while len(client) < 5:
            client.append(max(held, key=len).pop())
    assert [part.tolist() for part in given_] == held


@given(partitions())
def test_equal_settings_give_equal_partitions(case: tuple[list[int], Partition]) -> None:
    labels, description = case
    one, other = (partition(description, labelled(labels)) for _ in range(2))
    assert all(torch.equal(part, again) for part, again in zip(one, other, strict=True))


@given(partitions())
def test_the_histogram_counts_every_sample_once(case: tuple[list[int], Partition]) -> None:
    labels, description = case
    dataset = labelled(labels)
    parts = partition(description, dataset)
    histogram = count_client_labels(parts, read_labels(dataset))
    assert histogram.sum(dim=1).tolist() == [len(part) for part in parts]
    assert histogram.sum(dim=0).tolist() == torch.tensor(labels).unique(return_counts=True)[1].tolist()


@given(st.integers(1, 50), st.integers(0, 200), st.integers(0, 1000))
def test_iid_clients_differ_by_one_sample_at_most(clients: int, more: int, seed: int) -> None:
    sizes = [len(part) for part in partition(Iid(clients, seed), labelled([0] * (clients + more)))]
    assert max(sizes) - min(sizes) <= 1


@pytest.mark.parametrize(("alpha", "least", "most"), [(0.05, 0.6, 1.0), (100.0, 0.1, 0.2)])
def test_a_small_alpha_gives_few_classes_and_a_large_one_all_of_them(alpha: float, least: float, most: float) -> None:
    labels = torch.arange(10).repeat(600)
    parts = partition(Dirichlet(clients=20, seed=1, alpha=alpha, minimum=10), labelled(labels))
    largest = count_client_labels(parts, labels).max(dim=1).values
    share = (largest / torch.tensor([len(part) for part in parts])).mean().item()
    assert least < share < most


def test_shards_skew_labels_and_quantity_skews_only_sizes() -> None:
    labels = torch.arange(10).repeat(600)
    sharded = count_client_labels(partition(Shards(20, 1, each=2), labelled(labels)), labels)
    assert sharded.count_nonzero(dim=1).max() <= 4
    skewed = count_client_labels(partition(Quantity(20, 1, alpha=0.5, minimum=100), labelled(labels)), labels)
    assert skewed.count_nonzero(dim=1).min() == 10
    assert skewed.sum(dim=1).max() > 3 * skewed.sum(dim=1).min()


def test_a_partition_can_use_a_column_instead_of_labels() -> None:
    dataset = labelled([0] * 40)
    dataset.region = ["north", "south"] * 20  # type: ignore[attr-defined]
    parts = partition(Shards(2, 0, each=1, by="region"), dataset)
    assert sorted(part.tolist() for part in parts) == [list(range(0, 40, 2)), list(range(1, 40, 2))]
    with pytest.raises(LabelsMissing, match="no column 'town'"):
        partition(Shards(2, 0, each=1, by="town"), dataset)


@given(st.integers(0, 999_999), st.sampled_from([None, 0.1, 10.0]))
def test_sampled_clients_can_be_arbitrarily_many(number: int, alpha: float | None) -> None:
    description, dataset = Drawn(1_000_000, 3, samples=30, alpha=alpha), labelled(list(range(5)) * 20)
    clients = partition_dataset(description, dataset)
    assert len(clients) == 1_000_000
    assert len(clients[number]) == 30
    assert 0 <= int(clients[number].min()) <= int(clients[number].max()) < 100
    assert torch.equal(clients[number], partition_dataset(description, dataset)[number])


def test_other_seeds_give_other_parts() -> None:
    dataset = Digits().data(Split.TRAIN)
    first, second = (partition(Dirichlet(clients=5, seed=seed, alpha=1.0), dataset)[0] for seed in (0, 1))
    assert first.tolist() != second.tolist()


@pytest.mark.parametrize("description", [Iid(11, 0), Iid(5, 0, minimum=3), Dirichlet(4, 0, alpha=1.0, minimum=3)])
def test_too_few_samples_are_rejected_with_what_would_work(description: Partition) -> None:
    with pytest.raises(PartitionImpossible, match=r"\b10 training samples") as raised:
        partition(description, labelled([0] * 10))
    assert str(pickle.loads(pickle.dumps(raised.value))) == str(raised.value)


class Listed(Dataset[Any]):
    """Its samples are those of a list."""

    def __init__(self, samples: list[Any]) -> None:
        self.samples = samples

    def __len__(self) -> int:
        return len(self.samples)

    def __getitem__(self, index: int) -> Any:
        return self.samples[index]


class Owned(Listed):
    """Whose a sample is, the data set knows."""

    def client_of(self, index: int) -> str:
        return ("ada", "charles", "bob")[self.samples[index] % 3]


def test_a_natural_partition_groups_samples_by_sorted_client_id() -> None:
    dataset = Owned([0, 1, 2, 2, 0, 4])
    expected = [[0, 4], [2, 3], [1, 5]]
    assert [part.tolist() for part in partition(Natural(3), dataset)] == expected
    dataset.clients = torch.tensor([5, 9, 7, 7, 5, 9])  # type: ignore[attr-defined]
    assert [part.tolist() for part in partition(Natural(3), dataset)] == expected
    assert [part.tolist() for part in partition(Natural(2), Subset(dataset, [1, 5, 2]))] == [[2], [0, 1]]


def test_a_natural_partition_needs_matching_client_ids() -> None:
    with pytest.raises(ClientIdsMissing, match=r"`clients`.*`client_of`"):
        partition(Natural(2), Listed([1, 2]))
    with pytest.raises(ClientIdsMissing, match=r"3 clients.* 20"):
        partition(Natural(20), Owned([0, 1, 2]))
    dataset = Owned([0, 1, 2])
    dataset.clients = ["ada"]  # type: ignore[attr-defined]
    with pytest.raises(ClientIdsMissing, match=r"shape \[1\] for 3 samples"):
        partition(Natural(1), dataset)


class Targets(Listed):
    targets = (7, 8)


LABELLED = {
    "an attribute": Targets([0, 0]),
    "the last tensor": labelled([7, 8]),
    "samples": Listed([("a", 7), ("b", torch.tensor(8))]),
    "a subset": Subset(labelled([1, 8, 2, 7]), [3, 1]),
}


@pytest.mark.parametrize("dataset", LABELLED.values(), ids=list(LABELLED))
def test_labels_are_read_from_each_dataset_type(dataset: Dataset[Any]) -> None:
    assert read_labels(dataset).tolist() == [7, 8]


UNLABELLED = {
    "samples without a label": Listed([1, 2]),
    "labels that are no numbers": Listed([(0, "shirt"), (1, "shoe")]),
    "measurements": TensorDataset(torch.zeros(2, 2), torch.zeros(2)),
    "a label for each pixel": TensorDataset(torch.zeros(2, 2), torch.zeros(2, 2, dtype=torch.long)),
}


@pytest.mark.parametrize("dataset", UNLABELLED.values(), ids=list(UNLABELLED))
def test_targets_that_are_not_classes_are_rejected(dataset: Dataset[Any]) -> None:
    with pytest.raises(LabelsMissing, match="`labels`"):
        read_labels(dataset)
    assert len(partition(Iid(2, 0), dataset)) == 2  # which needs none


@given(label_lists, st.data(), st.integers(0, 2**63 - 1))
def test_a_balanced_sample_differs_by_at_most_one_per_class(labels: list[int], data: st.DataObject, seed: int) -> None:
    samples = data.draw(st.integers(1, len(labels)))
    indices = sample_balanced(torch.tensor(labels), samples, seed)
    assert len(set(indices.tolist())) == samples
    assert indices.tolist() == sorted(indices.tolist())
    counts = torch.tensor(labels).bincount(minlength=5)
    drawn = torch.tensor(labels)[indices].bincount(minlength=5)
    fullest = drawn.max()
    assert all(count >= fullest - 1 or count == total for count, total in zip(drawn, counts, strict=True))
    assert torch.equal(indices, sample_balanced(torch.tensor(labels), samples, seed))


def test_drawing_more_samples_than_exist_takes_all() -> None:
    assert sample_balanced(torch.tensor([0, 1, 2]), 4, seed=0).tolist() == [0, 1, 2]
