"""The built-in digits equal scikit-learn's, in the same order, without importing it."""

from __future__ import annotations

import pytest
import torch
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

from ripieno.trainers import Split
from ripieno.trainers.data import digits
from ripieno.trainers.data.digits import TEST, VALIDATION


@pytest.mark.parametrize("split", Split)
def test_the_digits_equal_scikit_learns_data_and_split(split: Split) -> None:
    data = load_digits()
    rest, test = train_test_split(range(len(data.target)), test_size=TEST, random_state=0, stratify=data.target)
    train, validation = train_test_split(rest, test_size=VALIDATION, random_state=0, stratify=data.target[rest])
    chosen = {Split.TRAIN: train, Split.VALIDATION: validation, Split.TEST: test}[split]
    ours = digits(split)
    assert torch.equal(ours.labels, torch.from_numpy(data.target[chosen]))
    assert torch.equal(ours.pixels, torch.from_numpy(data.images[chosen]).to(torch.uint8))
