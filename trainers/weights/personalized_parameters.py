"""Personalized federated learning: parameters that stay on a client, and the client's held-out samples."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase

import torch
from torch import Tensor

from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.weights.flat_parameter_layout import Layout

HOLDOUT_EVERY = 10  # one sample in this many is held out


def find_personal_spans(layout: Layout, patterns: Sequence[str]) -> list[slice]:
    """Return the slices of the flat tensor that hold parameters matching `patterns`."""
    found, start = [], 0
    for piece in layout.pieces:
        if any(fnmatchcase(piece.name, pattern) for pattern in patterns):
            found.append(slice(start, start + piece.size))
        start += piece.size
    return found


def gather_spans(flat: Tensor, spans: Sequence[slice]) -> Tensor:
    """Return a copy of the elements in `spans`, concatenated."""
    return torch.cat([flat[span] for span in spans])


def replace_spans(flat: Tensor, spans: Sequence[slice], values: Tensor) -> Tensor:
    """Return a copy of `flat` with `spans` replaced by `values`."""
    new = flat.clone()
    for span, part in zip(spans, values.split([span.stop - span.start for span in spans]), strict=True):
        new[span] = part
    return new


def split_holdout(samples: Tensor, seed: int) -> tuple[Tensor, Tensor]:
    """Split a client's samples (int64 [N]) into training samples and a held-out tenth, the same in every round.

    With fewer than ten samples none is held out. `seed` is the run's seed.
    """
    generator = torch.Generator().manual_seed(derive_seed(seed, "samples held back of", len(samples)))
    is_held_out = torch.zeros(len(samples), dtype=torch.bool)
    is_held_out[torch.randperm(len(samples), generator=generator)[: len(samples) // HOLDOUT_EVERY]] = True
    return samples[~is_held_out], samples[is_held_out]
