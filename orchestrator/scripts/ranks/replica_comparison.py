"""The check that all ranks of a script have the same model."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import dist, hypot
from zlib import crc32

import torch
from torch import Tensor

from ripieno._shared.ballots import Checksum, Position
from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.scripts.ranks.rank_state import RankState, format_ranks
from ripieno.trainers.gradient_exchange.rendezvous import describe_machine
from ripieno.trainers.tensors.checksums import sum_bits

PROJECTIONS = 16
DRIFT = 0.02
"""Ranks on different processors round differently. They may differ by this share of how far the weights have moved."""

NEEDS_RESTART = "a lost rank could not be replaced without a restart"
SAME_UPDATE = (
    "Every rank must make the same update: do not let it depend on the rank, on its loss or on random numbers, and "
    "pass all state that it uses to BackupWorkers."
)


def identify_machine(device: torch.device) -> int:
    """Return a number that is equal on machines whose optimizer steps give equal bits."""
    return crc32(repr(describe_machine(device)).encode())


def sum_tensors(tensors: Iterable[Tensor]) -> int:
    by_device: dict[torch.device, list[Tensor]] = {}
    for tensor in tensors:
        by_device.setdefault(tensor.device, []).append(tensor.detach())
    return sum(int(sum_bits(group).sum()) for group in by_device.values()) % (2**48 - 1)


def project(parameters: Sequence[Tensor]) -> tuple[float, ...]:
    """Return a few sums of weights. The distance between two such results estimates that between the weights."""
    sums = [0.0] * PROJECTIONS
    weights = (parameter.detach().flatten() for parameter in parameters if parameter.is_floating_point())
    for number, flat in enumerate(weights):
        for offset in range(2):  # not of the whole tensor, whose sum many updates keep
            sums[(2 * number + offset) % PROJECTIONS] += float(flat[offset::3][: 1 << 16].cpu().double().sum())
    return tuple(sums)


class ReplicaComparison:
    """The checksums that this rank has seen. `RankState.changed` guards it.

    Attributes:
        is_mixed: The ranks are on different kinds of machines, or have been.
        difference: Says how two ranks differ, if they do.
        own_state: Says which untrained state has differed between ranks, so that no peer can give it to a new one.
    """

    def __init__(self, state: RankState) -> None:
        self.is_mixed = False
        self.difference = ""
        self.own_state = ""
        self._state = state
        self._first: dict[tuple[int, bool], tuple[int, Checksum]] = {}  # by step: the first rank that had a checksum

    def compare(self, positions: Mapping[int, Position], kept_steps: int) -> None:
        """Fail the rank if the trained weights or the batch count differ from another rank's for the same step."""
        for rank, position in positions.items():
            own = position.checksum
            if own is None:
                continue
            first, expected = self._first.setdefault((own.step, own.ends_epoch), (rank, own))
            if own == expected:
                continue
            self.is_mixed |= own.machine != expected.machine
            where = f"of {format_ranks((first, rank))} differ after step {own.step}"
            if difference := self._explain(own, expected, where):
                self.difference = self.difference or difference
                self._state.fail(difference)
            elif not (self.is_mixed or self.own_state):
                self._note_own_state(own, expected, warns=self._state.rank == first)
        while len(self._first) > kept_steps:
            del self._first[min(self._first)]

    def _note_own_state(self, own: Checksum, other: Checksum, *, warns: bool) -> None:
        """What no gradient updates may differ between ranks, as under DDP."""
        if own.frozen != other.frozen:
            self.own_state = (
                "a frozen parameter differs between ranks. If it is a moving average, update it on all ranks, after "
                "`optimizer.step()`"
            )
        elif own.other_modules != other.other_modules:
            self.own_state = "a registered module, such as a moving average, differs between ranks. Update it on all"
        if self.own_state and warns:
            self._state.warn(Warn.SLOWER.text(f"{NEEDS_RESTART}, because {self.own_state}"))

    def _explain(self, own: Checksum, other: Checksum, where: str) -> str:
        if own.batches != other.batches:
            return f"the batch counts {where}. All ranks need loaders of one length, and must leave the loop together."
        if own.weights == other.weights or (self.is_mixed and _is_close(own, other)):
            return ""
        if own.rates != other.rates:
            return (
                f"the learning rates and the weights {where}. Compute a schedule from `model.step` or from "
                "`enumerate(loader)`, or pass the scheduler to BackupWorkers."
            )
        return f"the weights {where}. {SAME_UPDATE}"


def _is_close(own: Checksum, other: Checksum) -> bool:
    """A rank sends no movement until it has seen that the machines differ."""
    if not (own.movement and other.movement):
        return True
    return dist(own.movement, other.movement) <= DRIFT * hypot(*own.movement) + own.rounding


def measure_movement(parameters: Sequence[Tensor], start: Sequence[float]) -> tuple[tuple[float, ...], float]:
    """Return how far the projections have moved from `start`, and the distance that rounding alone may cause."""
    now = project(parameters)
    dtypes = {parameter.dtype for parameter in parameters if parameter.is_floating_point()}
    rounding = max(torch.finfo(dtype).eps for dtype in dtypes) * hypot(*now)
    return tuple(value - first for value, first in zip(now, start, strict=True)), rounding
