"""Recomputed work items reproduce their original results."""

from ripieno.orchestrator.engine.core.messages import THRESHOLD, Ref, Result, Work
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import make_reproducible

WORK = Work(7, 0, "trial", {}, {"number": 3, THRESHOLD: 0.9, "mode": "max"})


def test_accepted_weights_are_recomputed_even_if_another_machine_would_reject_them() -> None:
    result = Result(7, 1, "w", {"weights": Ref("7.weights")}, {}, 0.0, 0.0)
    assert make_reproducible(WORK, result).params == {"number": 3, "mode": "max"}
    assert make_reproducible(WORK, result._replace(outputs={}, metrics={"beaten": 1.0})) == WORK
