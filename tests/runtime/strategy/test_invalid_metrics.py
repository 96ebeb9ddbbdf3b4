"""With missing or non-finite metrics in any result, every verb finishes or fails with a clear error."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest

from ripieno.orchestrator.engine.journal.snapshots import from_json, to_json
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.latency_models import Latency, hash_to_uniform
from ripieno.orchestrator.engine.worker_pools.simulated_pool import VirtualPool
from ripieno.orchestrator.errors import RunFailed
from tests.support.invariant_checking_core import CheckedCore
from tests.support.toy_problems.registry import CASES
from tests.support.toy_problems.toy_problem import Answer, Case, execute

OF_THE_TASK = ("loss", "validation_loss")
ODD = (float("nan"), float("inf"), -float("inf"), 1e308)
SOME = (
    "best, lawa",
    "federate fedlaw full",
    "search-asha",
    "search-pbt",
    "autohas-fresh, late ones used",
    "greedy merge",
)


def odd(case: Case, seed: int) -> Case:
    """Wrap the operations so that half of the results have a missing, extra or non-finite metric."""

    def answering(kind: Callable[..., Answer]) -> Callable[..., Answer]:
        def answer(inputs: Mapping[str, Any], params: Any, run_seed: int, work_id: int) -> Answer:
            outputs, metrics = kind(inputs, params, run_seed, work_id)
            drawn = hash_to_uniform(seed, work_id, 1)
            named = [name for name in OF_THE_TASK if name in metrics]
            if drawn < 0.2:
                metrics = {name: value for name, value in metrics.items() if name not in named}
            elif drawn < 0.4:
                metrics = {**metrics, **dict.fromkeys(named, ODD[int(10 * drawn)])}
            elif drawn < 0.5:
                metrics = {**metrics, "f1": ODD[0], "weight.loss": ODD[0], "validation_f1": ODD[1]}
            return outputs, metrics

        return answer

    judging = ("evaluate", "trial", "candidate")
    return replace(
        case, kinds={name: answering(kind) if name in judging else kind for name, kind in case.kinds.items()}
    )


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("name", SOME)
def test_a_run_finishes_or_fails_with_a_one_line_error(name: str, seed: int) -> None:
    case, values = odd(CASES[name], seed), MemoryValues()
    core = CheckedCore(case.strategy(), case.quorum(), seed=seed)
    pool = VirtualPool(4, execute(case.kinds, values, seed), seed=seed, latency=Latency())
    with suppress(RunFailed):
        while not core.finished:
            actions = core.handle(pool.wait(core.deadline_s))
            pool.cancel(actions.cancel)
            pool.submit(actions.submit)
            again = case.strategy()
            again.state = from_json(to_json(core.strategy.state), again.state)  # a snapshot of it can be taken up
