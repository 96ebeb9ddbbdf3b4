"""`goodput`: a further GPU goes to whom it helps most, by the jobs' own measurements, short ones before long ones."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Annotated, Literal, TypeAlias

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from orchestrator.scheduling.envelope import Floats, Ints, Steps, steps
from orchestrator.scheduling.nodes import on_nodes
from orchestrator.scheduling.records import Gpus, Job, State
from orchestrator.scheduling.room import Room
from orchestrator.scheduling.shares import Rights

HORIZON_S = 300.0  # for which a change is to be worth it
FRESH_S = 3600.0  # for which a rigid job that was started is not interrupted
YOUNG_GPU_S = 300.0
UNKNOWN = (np.nan,)  # speed with the first size

Flags: TypeAlias = NDArray[np.bool_]
Rank: TypeAlias = Literal["left", "served"]


@dataclass(frozen=True, slots=True)
class Goodput:
    """Maximises Σ wᵢ·sᵢ(gᵢ) over the GPUs gᵢ of all jobs, s the speed-up over one GPU, by one sort of their concave
    envelopes.

    w = √(share of jobs with at least as much work left), or (GPU-seconds had + YOUNG_GPU_S)^-¼ where nobody declares
    how long it takes. A job that was never measured comes before all others, and so does one whose patience is over,
    with the fewest GPUs that it can use. A rigid one that was started stays for FRESH_S.
    Source: our own rule, measured in the world of Qiao et al. 2021, OSDI (Pollux); for the rank, Berg et al. 2020
    (heSRPT). Cost: 0.03 s for 10,000 jobs on 10,000 GPUs.
    """

    by: Annotated[Rank, Meta(description="rank short jobs by remaining work or by service received")] = "left"
    patience_h: Annotated[
        float, Meta(gt=0, le=10_000, description="hours without a GPU after which a job goes first")
    ] = 4.0

    def place(self, state: State) -> Mapping[str, Gpus]:
        if not state.jobs:
            return {}
        offers, rights = _Offers.of(state.jobs), Rights(state)
        keeps = offers.keeps & (offers.held > 0)
        since_s = state.now_s - offers.since_s
        fresh = offers.rigid & (offers.held > 0) & (since_s < FRESH_S)
        overdue = (offers.held == 0) & (since_s > 3600 * self.patience_h)
        urgent, least = keeps | offers.unknown | fresh | overdue, keeps | overdue
        values = self._values(state, offers)
        wanted = steps(offers.sizes, values, urgent, least, rights.rivals, state.gpus)
        kept = keeps[wanted.job] & (wanted.size == wanted.gpus)
        granted = wanted.taken(rights.order(wanted.job, wanted.gpus, kept))
        placed, room = on_nodes(state, _won(state, granted), offers.held)
        _hand_out(state, wanted, placed, room)
        return placed

    def _values(self, state: State, offers: _Offers) -> Floats:
        """Of each size to its job: its speed-up, less what a change of nodes costs, times the job's weight."""
        with np.errstate(invalid="ignore", divide="ignore"):
            lasts_s = np.minimum(offers.left / offers.speeds, HORIZON_S)
            moves = (offers.held > 0) & (offers.sizes != offers.held)
            worth_it = lasts_s / (lasts_s + state.change_s)
            np.putmask(worth_it, ~moves, 1.0)
            values = self._weights(state.jobs, offers) * (worth_it * offers.speeds / offers.of_one)
        values[0, offers.unknown] = 0.0
        np.putmask(values, np.isnan(values), -np.inf)
        return values

    def _weights(self, jobs: Sequence[Job], offers: _Offers) -> Floats:
        if self.by == "served":
            return np.asarray((np.array([job.served_gpu_s for job in jobs]) + YOUNG_GPU_S) ** -0.25)
        work = np.where(offers.unknown, 0.0, offers.left / offers.of_one)  # GPU-seconds
        return np.asarray(np.sqrt(1 - np.searchsorted(np.sort(work), work, "left") / len(work)))


@dataclass(frozen=True, slots=True)
class _Offers:
    """Jobs as arrays; sizes and speeds [most sizes, jobs], padded with 0 and NaN. of_one: speed with one GPU.

    since_s: when it got what it has, or lost it, or came.
    """

    sizes: Floats
    speeds: Floats
    of_one: Floats
    unknown: Flags
    left: Floats
    held: Floats
    since_s: Floats
    rigid: Flags
    keeps: Flags

    @classmethod
    def of(cls, jobs: Sequence[Job]) -> _Offers:
        kinds: dict[tuple[int, ...], int] = {}  # few: most jobs offer what others do
        kind = [kinds.setdefault(tuple(job.sizes if job.speeds else job.sizes[:1]), len(kinds)) for job in jobs]
        sizes = _columns([*kinds], padding=0.0)[:, kind]
        speeds = _columns([job.speeds or UNKNOWN for job in jobs], padding=np.nan)
        return cls(
            sizes,
            speeds,
            speeds[0] / sizes[0],
            np.isnan(speeds[0]),
            np.array([job.left for job in jobs], dtype=float),
            np.array([sum(job.held.values()) if job.held else 0 for job in jobs], dtype=float),
            np.array([job.arrived_s if job.changed_s is None else job.changed_s for job in jobs], dtype=float),
            np.asarray((sizes[1:] == 0).all(axis=0)),
            np.array([job.keeps for job in jobs]),
        )


def _columns(rows: Sequence[Sequence[float]], padding: float) -> Floats:
    """[most in a row, rows]"""
    counts = np.fromiter(map(len, rows), int, len(rows))
    there = np.arange(counts.max()) < counts[:, None]
    table = np.full(there.shape, padding)
    table[there] = np.fromiter(chain.from_iterable(rows), float, counts.sum())
    return np.ascontiguousarray(table.T)


def _won(state: State, wanted: Steps) -> Ints:
    """GPUs of each job, by steps in the order in which they are granted, until there are none left.

    Who misses a step gets of it what it can use of the rest, and no further one.
    """
    fit = int(np.searchsorted(np.cumsum(wanted.gpus), state.gpus, "right"))
    sizes = np.zeros(len(state.jobs), dtype=np.int64)
    np.maximum.at(sizes, wanted.job[:fit], wanted.size[:fit])
    left, missed = state.gpus - int(wanted.gpus[:fit].sum()), set[int]()
    for gpus, job, size in zip(*(column[fit:].data for column in wanted[1:]), strict=True):
        if not left:
            break
        if gpus <= left and job not in missed:
            sizes[job] = size
            left -= gpus
        elif job not in missed:
            missed.add(job)
            had = int(sizes[job])
            sizes[job] = max((size for size in state.jobs[job].sizes if had < size <= had + left), default=had)
            left -= sizes[job] - had
    return sizes


def _hand_out(state: State, wanted: Steps, placed: dict[str, Gpus], room: Room) -> None:
    """GPUs that no gang fits into go to elastic jobs that would have none, the fewest that each can use."""
    for number in wanted.job[wanted.size == wanted.gpus].data:  # by their first steps
        if not room.gpus:
            return
        job = state.jobs[number]
        if job.id not in placed and not job.rigid and (gpus := room.packed(job.sizes[0])):
            placed[job.id] = gpus
