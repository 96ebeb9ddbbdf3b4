"""Seeded fault schedules; a few seeds cover every fault."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from tests.support.faults import Fault

SCHEDULES = 6
"""So many seeds in a row, from a multiple of it on, hold the whole list."""

OF_MLFLOW = [fault for fault in Fault if fault.value.startswith("MLflow")]
LAST = Fault.NON_FINITE_FROM_ALL
"""Ends the run."""

ANYWHERE = [fault for fault in Fault if fault not in OF_MLFLOW and fault is not LAST]


def schedule(seed: int) -> Sequence[Fault]:
    """The part of the list that is this seed's, and one more.

    MLflow is back before the end, so that the record can be held against the run; what ends the run comes last.
    """
    cards = list(Fault)
    turn, part = divmod(seed, SCHEDULES)
    if turn:
        Random(turn).shuffle(cards)
    random = Random(seed)
    hand = [*cards[part::SCHEDULES], random.choice(ANYWHERE)]
    random.shuffle(hand)
    back = [Fault.MLFLOW_BACK] if set(hand) & set(OF_MLFLOW) else []
    end = [LAST] if LAST in hand else []
    return [*(fault for fault in hand if fault not in (Fault.MLFLOW_BACK, LAST)), *back, *end]
