"""The sign that task vectors have in common, number by number, and those that agree with it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import reduce

import torch
from torch import Tensor

from trainers.merging.deltas import CHUNK, differences_in, stepped, summed
from trainers.merging.sparsify import Parts

TINY = 1e-30
"""Less than any weight: where no model agrees, nothing is divided."""


def agreed(base: Tensor, parts: Parts, alpha: float, weights: Sequence[float] = ()) -> Tensor:
    """θ₀ + α·(of each number the sum of the changes that have its elected sign, sign Σ τᵢ).

    weights: of the models, by those of which that agree the sum is divided: with ones it is the mean.
    Where changes cancel exactly, the sign is the majority's over all numbers; if that is balanced too, the step is 0.
    """
    election = _Election(weights)
    result = stepped(base, election.steps(parts), alpha)
    if election.places:
        places = torch.frombuffer(election.places, dtype=torch.int64)
        cancelled = torch.frombuffer(election.cancelled, dtype=differences_in(base.dtype))
        changes = cancelled.view(len(places), -1).T.contiguous()
        signs = torch.full_like(changes[0], (election.balance > 0) - (election.balance < 0))
        both = zip(changes.split(CHUNK, dim=1), signs.split(CHUNK), strict=True)
        steps = (election.step(some, sign) for some, sign in both)
        result.view(-1)[places] = stepped(base.reshape(-1)[places], steps, alpha)
    return result


@dataclass(slots=True)
class _Election:
    """balance: how many numbers elect + more than do -. places, cancelled: of changes that cancel, [n] and [n, N].

    Each in one piece of memory: small ones that stay would keep the large ones of each part from being used again.
    """

    weights: Sequence[float]
    balance: float = 0.0
    places: bytearray = field(default_factory=bytearray)
    cancelled: bytearray = field(default_factory=bytearray)

    def steps(self, parts: Parts) -> Iterator[Tensor]:
        """Part by part; 0 where changes cancel."""
        start = 0
        for changes in parts():
            elected = reduce(torch.add, changes.unbind()).sign()
            self.balance += float(elected.sum())
            signs = elected.numpy()  # whose comparisons take a tenth of the time of torch's
            numbers = changes.numpy()
            places = ((signs == 0) & (numbers[:-1] != 0).any(axis=0)).nonzero()[0]  # the last cannot cancel alone
            if len(places):
                self.places += (places + start).tobytes()
                self.cancelled += numbers[:, places].T.tobytes()
            yield self.step(changes, elected)
            start += changes.shape[1]

    def step(self, changes: Tensor, signs: Tensor) -> Tensor:
        """Of changes [N, n], which are overwritten, by the sign that each number has elected, [n]."""
        agreeing = changes.mul_(signs).clamp_(min=0)  # how large those are that agree; 0 for the others
        shares = None
        if self.weights:
            shares = torch.tensor(self.weights, dtype=changes.dtype) @ agreeing.sign()
        step = summed(agreeing).mul_(signs)
        return step if shares is None else step.div_(shares.clamp_(min=TINY))
