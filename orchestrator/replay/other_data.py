"""Whether the task's data are still those that a run's workers had."""

from __future__ import annotations

from math import isclose

from orchestrator.core import Core
from orchestrator.core.failures import LIKENESS, ROUNDING
from orchestrator.workers.local import Local
from trainers import Split


def changed_splits(core: Core, local: Local) -> list[str]:
    """Those that have other samples here, by how many they are and by a few of them; none that cannot be read here.

    Cost: loads the splits that the core's last workers have read.
    """
    changed = []
    for figure, by_worker in sorted(core.state.troubles.likenesses.items()):
        split = figure.removeprefix(LIKENESS)
        now = local.likeness(Split(split)).get(figure) if by_worker else None
        if now is not None and not any(isclose(now, then, rel_tol=ROUNDING) for then in by_worker.values()):
            changed.append(split)
    return changed
