"""The `dynamic` quorum of a fixed global batch, where the only choice is when to replace a stalled worker."""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

import numpy as np

from ripieno.orchestrator.engine.core.messages import Decision, Evidence
from ripieno.orchestrator.train.backup_workers.worker_speed_and_batch_cost import WARM_UP_RATIO, choose_deadline_s

ROUNDS = 40

GROWTH = 1.25
"""A round that missed its deadline counts as this much longer than the others, because it may have been a stall."""


@dataclass(frozen=True, slots=True)
class FixedBatchDeadline:
    """Wait for all gradients, up to a deadline from the latest rounds. The strategy has the missing ones recomputed."""

    def decide(self, evidence: Evidence) -> Decision:
        opened_s, limit_s, *rounds_s = cast(list[float], evidence.memory or [evidence.opened_s, 0.0])
        if (last_s := evidence.opened_s - opened_s) > 0:
            rounds_s = [*rounds_s, GROWTH * max(rounds_s) if 0 < limit_s < last_s else last_s][-ROUNDS:]
            if len(rounds_s) == 2 and rounds_s[0] > WARM_UP_RATIO * rounds_s[1]:
                del rounds_s[0]
            limit_s = choose_deadline_s(np.array(rounds_s))
        memory = [evidence.opened_s, limit_s, *rounds_s]
        if not rounds_s:
            return Decision(evidence.present, "no statistics yet on the time of a step", memory=memory)
        why = "the global batch is fixed, so other workers compute the batches of one that stalls"
        return Decision(evidence.present, why, max(evidence.opened_s + limit_s, evidence.now_s), memory=memory)
