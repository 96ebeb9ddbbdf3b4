"""scikit-learn's 8x8 handwritten digits, which need no download."""

from __future__ import annotations

import gzip
from functools import cache
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import torch

from ripieno.trainers.data.image_dataset import Images
from ripieno.trainers.tasks.dataset_splits import Split

VALIDATION, TEST = 200, 297  # of 1,797
MEAN, DEVIATION = 4.88, 6.02  # pixel values range from 0 to 16


def digits(split: Split) -> Images:
    """Load a stratified split of the digits: 1,300 training, 200 validation or 297 test images.

    Args:
        split: The split to load.

    Returns:
        Normalized images [1, 8, 8] with labels 0 to 9.

    Exact: equals scikit-learn's `load_digits` and two calls of `train_test_split`. The file is read directly, because
        importing scikit-learn takes longer than importing torch.

    Source: Alpaydin and Kaynak 1998, UCI Machine Learning Repository, the test part.
    """
    pixels, labels = _read()
    rest, test = _split_stratified(labels, TEST)
    train, validation = (rest[part] for part in _split_stratified(labels[rest], VALIDATION))
    indices = {Split.TRAIN: train, Split.VALIDATION: validation, Split.TEST: test}[split]
    return Images(torch.from_numpy(pixels[indices]), torch.from_numpy(labels[indices]), MEAN, DEVIATION)


@cache
def _read() -> tuple[np.ndarray, np.ndarray]:
    """Read the pixels, uint8 [1797, 8, 8], and labels, int64 [1797]."""
    library = find_spec("sklearn")
    assert library is not None, "scikit-learn is a dependency of Ripieno"
    assert library.origin is not None
    with gzip.open(Path(library.origin).parent / "datasets" / "data" / "digits.csv.gz") as file:
        table = np.loadtxt(file, delimiter=",", dtype=np.int64)
    return table[:, :-1].astype(np.uint8).reshape(-1, 8, 8), table[:, -1]


def _split_stratified(labels: np.ndarray, second: int) -> tuple[np.ndarray, np.ndarray]:
    """Split the indices into two stratified parts, the second of size `second`."""
    rng = np.random.RandomState(0)
    counts = np.bincount(labels)
    first_counts = _allocate_counts(counts, len(labels) - second, rng)
    second_counts = _allocate_counts(counts - first_counts, second, rng)
    parts: tuple[list[int], list[int]] = ([], [])
    for number, count in enumerate(counts):
        members = np.flatnonzero(labels == number)[rng.permutation(count)]
        parts[0].extend(members[: first_counts[number]])
        parts[1].extend(members[first_counts[number] : first_counts[number] + second_counts[number]])
    return rng.permutation(parts[0]), rng.permutation(parts[1])


def _allocate_counts(counts: np.ndarray, total: int, rng: np.random.RandomState) -> np.ndarray:
    """Allocate `total` samples to the classes in proportion to `counts`, by largest remainder."""
    exact = counts / counts.sum() * total
    shares = np.floor(exact)
    missing = int(total - shares.sum())
    for cut in np.unique(exact - shares)[::-1] if missing else ():
        equal = np.flatnonzero(exact - np.floor(exact) == cut)
        extra = rng.choice(equal, size=min(len(equal), missing), replace=False)
        shares[extra] += 1
        missing -= len(extra)
        if not missing:
            break
    rounded: np.ndarray = shares.astype(int)
    return rounded
