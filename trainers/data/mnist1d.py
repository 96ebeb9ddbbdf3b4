"""MNIST-1D: generated signals of length 40 from ten digit templates, shifted, stretched, sheared and noisy."""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import TensorDataset

from ripieno.trainers.tasks.dataset_splits import Split

SAMPLES = {Split.TRAIN: 40_000, Split.VALIDATION: 5_000, Split.TEST: 5_000}
LENGTH = 40
PADDING = (36, 60)  # range of the number of zeros appended to a 12-point template
CANVAS = 72
MEAN, DEVIATION = -0.0056, 0.1549  # of the generated signals

TEMPLATES = np.array(
    [
        [5, 6, 6.5, 6.75, 7, 7, 7, 7, 6.75, 6.5, 6, 5],
        [5, 3, 3, 3.4, 3.8, 4.2, 4.6, 5, 5.4, 5.8, 5, 5],
        [5, 6, 6.5, 6.5, 6, 5.25, 4.75, 4, 3.5, 3.5, 4, 5],
        [5, 6, 6.5, 6.5, 6, 5, 5, 6, 6.5, 6.5, 6, 5],
        [5, 4.4, 3.8, 3.2, 2.6, 2.6, 5, 5, 5, 5, 5, 5],
        [5, 3, 3, 3, 3, 5, 6, 6.5, 6.5, 6, 4.5, 5],
        [5, 4, 3.5, 3.25, 3, 3, 3, 3, 3.25, 3.5, 4, 5],
        [5, 7, 7, 6.6, 6.2, 5.8, 5.4, 5, 4.6, 4.2, 5, 5],
        [5, 4, 3.5, 3.5, 4, 5, 5, 4, 3.5, 3.5, 4, 5],
        [5, 4, 3.5, 3.5, 4, 5, 5, 5, 5, 4.7, 4.3, 5],
    ]
)


def mnist1d(split: Split) -> TensorDataset:
    """Generate a split of MNIST-1D: 40,000 training, 5,000 validation or 5,000 test samples.

    Follows the original recipe with different random numbers, so the samples differ from the original 4,000 but have
    the same distribution. Needs no files or network.

    Args:
        split: The split to generate.

    Returns:
        Pairs of a float32 signal [1, 40] and an int64 label.

    Cost: 0.5 s and 7 MB for training.

    Source: Greydanus, Kobak 2020, arXiv:2011.14439; templates and constants from its package `mnist1d`, Apache-2.0
        license.
    """
    random = np.random.default_rng([2011, 14439, list(Split).index(split)])
    count = SAMPLES[split]
    labels = random.integers(len(TEMPLATES), size=count)
    signals = (_generate_signals(_whiten(TEMPLATES)[labels], random) - MEAN) / DEVIATION
    return TensorDataset(torch.from_numpy(signals.astype(np.float32)).unsqueeze(1), torch.from_numpy(labels))


def _whiten(templates: NDArray[np.float64]) -> NDArray[np.float64]:
    """Standardize each template, shift it to start at 0 and divide by 6."""
    centered = templates - templates.mean(axis=1, keepdims=True)
    scaled = centered / centered.std(axis=1, keepdims=True)
    whitened: NDArray[np.float64] = (scaled - scaled[:, :1]) / 6
    return whitened


def _generate_signals(templates: NDArray[np.float64], random: np.random.Generator) -> NDArray[np.float64]:
    """Turn templates [N, 12] into signals [N, 40]: pad, stretch, scale, shift, add noise, shear and downsample."""
    count, size = templates.shape
    padded = np.concatenate([templates + 1e-8, np.zeros((count, PADDING[1]))], axis=1)
    lengths = size + random.integers(PADDING[0], PADDING[1] + 1, size=count)
    canvas = _interpolate(padded, np.linspace(0, 1, CANVAS) * (lengths[:, None] - 1))
    canvas *= 1 + 0.4 * (random.random((count, 1)) - 0.5)
    shifts = random.integers(48, size=(count, 1))
    canvas = np.take_along_axis(canvas, (np.arange(CANVAS) - shifts) % CANVAS, axis=1)
    canvas = np.where(canvas != 0, canvas, _smooth(0.25 * random.standard_normal(canvas.shape)))
    canvas += 0.02 * random.standard_normal(canvas.shape)
    canvas -= 0.75 * (random.random((count, 1)) - 0.5) * np.linspace(-0.5, 0.5, CANVAS)
    return _interpolate(canvas, np.broadcast_to(np.linspace(0, CANVAS - 1, LENGTH), (count, LENGTH)))


def _interpolate(rows: NDArray[np.float64], positions: NDArray[np.float64]) -> NDArray[np.float64]:
    """Interpolate each row linearly at the fractional indices `positions`, [N, m]."""
    below = np.minimum(positions.astype(np.int64), rows.shape[1] - 2)
    share = positions - below
    low, high = (np.take_along_axis(rows, below + step, axis=1) for step in (0, 1))
    interpolated: NDArray[np.float64] = low + share * (high - low)
    return interpolated


def _smooth(noise: NDArray[np.float64]) -> NDArray[np.float64]:
    """Apply a Gaussian filter (sigma 2, radius 8) to each row, with mirrored ends."""
    kernel = np.exp(-0.125 * np.arange(-8, 9) ** 2)
    mirrored = np.pad(noise, ((0, 0), (8, 8)), mode="symmetric")
    windows = np.lib.stride_tricks.sliding_window_view(mirrored, len(kernel), axis=1)
    smooth: NDArray[np.float64] = windows @ (kernel / kernel.sum())
    return smooth
