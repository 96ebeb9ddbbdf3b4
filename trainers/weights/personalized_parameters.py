"""Personalized federated learning: parameters that stay on a client, and the client's held-out samples."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase

import torch
from torch import Tensor

from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.weights.flat_parameter_layout import BUFFER, PARAMETERS, Layout

HOLDOUT_EVERY = 10  # one sample in this many is held out


def find_personal_spans(layout: Layout, patterns: Sequence[str]) -> list[slice]:
    """Return the slices of the flat tensor that hold parameters matching `patterns`."""
    found, start = [], 0
    for piece in layout.pieces:
        if any(fnmatchcase(piece.name, pattern) for pattern in patterns):
            found.append(slice(start, start + piece.size))
        start += piece.size
    return found


def find_personal_buffers(layout: Layout, patterns: Sequence[str]) -> list[str]:
    """Return the keys, in a weights value, of the buffers matching `patterns`."""
    return [BUFFER + name for name in layout.buffers if any(fnmatchcase(name, pattern) for pattern in patterns)]


def personalize(layout: Layout, patterns: Sequence[str], weights: Tensors, own: Tensors) -> Tensors:
    """Return the weights with a client's own values: its flat personal parameters and its buffers, if it has any."""
    personal = {name: tensor for name, tensor in own.items() if name.startswith(BUFFER)}
    if PARAMETERS in own:
        personal[PARAMETERS] = replace_spans(
            weights[PARAMETERS], find_personal_spans(layout, patterns), own[PARAMETERS]
        )
    return {**weights, **personal}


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
