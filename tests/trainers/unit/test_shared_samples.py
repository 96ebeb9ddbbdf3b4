"""Overlaps are found in each kind of dataset, duplicates are not, and the proxy set leaves a fair rest."""

import numpy as np
import pytest
import torch
from PIL import Image
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset

from ripieno.data import ArrowData
from ripieno.trainers.data.proxy_sampling import reserve_proxy
from ripieno.trainers.data.shared_samples import estimate_overlap, hash_random_samples

ROWS = torch.randn(300, 2_000, generator=torch.Generator().manual_seed(0))


class Augmented(Dataset):
    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index][:4] + torch.randn(4)


def measure(scored, trained):
    return estimate_overlap(hash_random_samples(scored), hash_random_samples(trained))


def pad(row):
    """Arrays this long differ only where their repr omits elements."""
    return np.concatenate([np.zeros(10), row.numpy(), np.zeros(10)])


KINDS = {
    "tensors": lambda rows: TensorDataset(rows, torch.zeros(len(rows))),
    "arrays": lambda rows: [(pad(row), 0) for row in rows],
    "images": lambda rows: [(Image.fromarray(row[:64].view(8, 8).numpy()), 0) for row in rows],
    "texts": lambda rows: [{"text": f"{row[0]:.6f} and {row[1]:.6f}", "label": 1} for row in rows],
    "augmented": Augmented,
    "parts": lambda rows: ConcatDataset([Subset(TensorDataset(rows), range(30)), [(row,) for row in rows[30:]]]),
}


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_the_share_of_training_samples_is_found(make):
    assert measure(make(ROWS[175:275]), make(ROWS[:200])) == 0.25
    assert measure(make(ROWS[200:]), make(ROWS[:200])) == 0


def test_rows_of_a_table_are_compared_before_its_transform(tmp_path):
    def load(name, rows, transform):
        (tmp_path / name).write_text("a,b\n" + "".join(f"{row[0]:.5f},{row[1]:.5f}\n" for row in rows))
        return ArrowData(tmp_path / name, ["a", "b"], transform)

    scored = load("test.csv", ROWS[150:250], lambda a, b: (a - 1, b))
    assert measure(scored, load("train.csv", ROWS[:200], lambda a, b: (a - 2, b))) == 0.5


@pytest.mark.parametrize("values", [2, 100, 1_000, 10_000, 100_000])
def test_independent_draws_from_few_values_are_no_overlap(values):
    generator = torch.Generator().manual_seed(values)
    for size in (20, 200, 2_000) * 5:
        scored, trained = (TensorDataset(torch.randint(values, (n,), generator=generator)) for n in (size // 2, size))
        assert measure(scored, trained) == 0


@pytest.mark.parametrize("seed", range(5))
def test_duplicates_in_splits_of_different_distributions_are_told_from_an_overlap(seed):
    generator = torch.Generator().manual_seed(seed)
    windows = torch.poisson(torch.linspace(0.3, 0.1, 3000), generator=generator).unfold(0, 15, 1)
    assert measure(TensorDataset(windows[2115:]), TensorDataset(windows[:2100])) == 0
    drawn = windows[torch.randperm(len(windows), generator=generator)[:800]]
    assert measure(TensorDataset(drawn), TensorDataset(windows[:2100])) > 0.5


def test_a_dataset_that_is_hashed_in_part_shows_its_overlap():
    data = TensorDataset(torch.arange(300_000))
    assert measure(Subset(data, range(175_000, 225_000)), Subset(data, range(200_000))) == pytest.approx(0.5, abs=0.15)


@pytest.mark.parametrize("sizes", [[500] * 10, [900, 80, 20], [7, 3, 1], [60], [1] * 40])
def test_the_scored_rest_keeps_the_class_shares(sizes):
    labels = torch.arange(len(sizes)).repeat_interleave(torch.tensor(sizes))
    before = set()
    for samples in (4, 50, 200):
        proxy, reserved = reserve_proxy(labels, samples, seed=1)
        assert before <= {*proxy.tolist()} <= {*reserved.tolist()}
        before = {*proxy.tolist()}
        assert len(proxy) == min(samples, (len(labels) + 1) // 2)
        left = torch.tensor(sizes) - labels[reserved].bincount(minlength=len(sizes))
        assert (left >= torch.tensor(sizes) // 2).all()
        assert (left - torch.tensor(sizes) * left.sum() / len(labels)).abs().max() <= 1
