"""Seeded fault schedules; a few seeds cover every fault."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from tests.support.faults import Fault

SCHEDULES = 6
"""This many consecutive seeds, starting at a multiple of it, cover every fault."""

MLFLOW_FAULTS = [fault for fault in Fault if fault.value.startswith("MLflow")]
LAST = Fault.NON_FINITE_FROM_ALL
"""The fault that ends the run."""

ANYWHERE = [fault for fault in Fault if fault not in MLFLOW_FAULTS and fault is not LAST]


def draw_schedule(seed: int) -> Sequence[Fault]:
    """Return this seed's share of the faults, plus one more.

    MLflow recovers before the end, so that its record can be compared with the run. A fault that ends the run comes
    last.
    """
    cards = list(Fault)
    turn, part = divmod(seed, SCHEDULES)
    if turn:
        Random(turn).shuffle(cards)
    random = Random(seed)
    hand = [*cards[part::SCHEDULES], random.choice(ANYWHERE)]
    random.shuffle(hand)
    back = [Fault.MLFLOW_BACK] if set(hand) & set(MLFLOW_FAULTS) else []
    end = [LAST] if LAST in hand else []
    return [*(fault for fault in hand if fault not in (Fault.MLFLOW_BACK, LAST)), *back, *end]
