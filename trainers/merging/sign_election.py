"""Sign election, as in TIES: keep only the deltas that agree with each element's majority sign."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import reduce

import torch
from torch import Tensor

from ripieno.trainers.merging.task_vector_sparsification import ChunkFactory
from ripieno.trainers.merging.task_vectors import CHUNK, add_to_base, sum_rows


def merge_by_sign_election(
    base: Tensor, parts: ChunkFactory, alpha: float, weights: Sequence[float] = (), tie_sign: int = 0
) -> Tensor:
    """Return θ₀ + α·(the elementwise sum of the deltas whose sign equals sign Σ τᵢ).

    If `weights` are given, the sum is divided by the total weight of the agreeing models; all ones give the mean. Where
    deltas cancel exactly, `tie_sign` is used, or else the tensor's majority sign. If that is also tied, the step is 0.
    """
    election = _Election(weights)
    result = add_to_base(base, election.steps(parts), alpha)
    if election.places:
        indices = torch.frombuffer(election.places, dtype=torch.int64)
        cancelled = torch.frombuffer(election.cancelled, dtype=election.dtype)
        changes = cancelled.view(len(indices), -1).T.contiguous()
        signs = torch.full_like(changes[0], tie_sign or (election.balance > 0) - (election.balance < 0))
        pairs = zip(changes.split(CHUNK, dim=1), signs.split(CHUNK), strict=True)
        steps = (election.step(part, sign) for part, sign in pairs)
        result.view(-1)[indices] = add_to_base(base.reshape(-1)[indices], steps, alpha)
    return result


@dataclass(slots=True)
class _Election:
    """State of the election over one tensor.

    Ties are kept in two growing buffers, because many small allocations would fragment the heap.

    Attributes:
        dtype: The dtype of the deltas.
        balance: Number of elements that elected + minus the number that elected -.
        places: Indices [n] of elements whose deltas cancel.
        cancelled: Their deltas, [n, N].
    """

    weights: Sequence[float]
    dtype: torch.dtype = torch.float64
    balance: float = 0.0
    places: bytearray = field(default_factory=bytearray)
    cancelled: bytearray = field(default_factory=bytearray)

    def steps(self, parts: ChunkFactory) -> Iterator[Tensor]:
        """Yield the step in chunks, with 0 where deltas cancel."""
        start = 0
        for changes in parts():
            self.dtype = changes.dtype
            elected = reduce(torch.add, changes.unbind()).sign()
            self.balance += float(elected.sum())
            signs = elected.numpy()  # NumPy comparisons are ten times faster than torch's
            values = changes.numpy()
            # the last row cannot cancel on its own
            indices = ((signs == 0) & (values[:-1] != 0).any(axis=0)).nonzero()[0]
            if len(indices):
                self.places += (indices + start).tobytes()
                self.cancelled += values[:, indices].T.tobytes()
            yield self.step(changes, elected)
            start += changes.shape[1]

    def step(self, changes: Tensor, signs: Tensor) -> Tensor:
        """Return the step for deltas [N, n] and elected signs [n]. Overwrites the deltas."""
        agreeing = changes.mul_(signs).clamp_(min=0)  # magnitudes of agreeing deltas, 0 for the others
        shares = None
        if self.weights:
            shares = torch.tensor(self.weights, dtype=changes.dtype) @ agreeing.sign()
        step = sum_rows(agreeing).mul_(signs)
        return step if shares is None else step.div_(shares.masked_fill_(shares == 0, 1))
