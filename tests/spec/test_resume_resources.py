"""Changing `resources` and the keys for memory on resume."""

from __future__ import annotations

import pytest

from ripieno.orchestrator.runs.preflight.resume_overrides import override_resources
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.orchestrator.spec.memory_overrides import get_memory_overrides
from tests.support.message_assertions import Mentions

SPEC = Spec.model_validate({"task": "m:T", "train": {"workers": 1, "trainer": "fsdp", "batch_size": 8}})


def test_resources_may_change_on_resume() -> None:
    overridden = override_resources(SPEC, ["resources.per_worker.cpu=4"])
    assert overridden.resources.per_worker.cpu == 4
    assert overridden.model_copy(update={"resources": SPEC.resources}) == SPEC


@pytest.mark.parametrize(
    ("override", "facts"),
    [
        ("train.epochs=9", "train.epochs … resources"),
        ("federate.rounds=9", "federate.rounds … resources"),
        ("resources.per_worker.cp=2", "resources.per_worker.cp … 'cpu' … cpu"),
        ("resources.per_worker.cpu=9", "train.batch_size … 8 … 9"),
    ],
)
def test_other_changes_are_rejected_on_resume(override: str, facts: str) -> None:
    with pytest.raises(SpecInvalid) as refused:
        override_resources(SPEC, [override])
    (problem,) = refused.value.problems
    assert problem.message == Mentions(facts)


def test_the_keys_for_memory_reach_the_workers_of_their_stage_and_leave_the_spec_alone() -> None:
    chain = Spec.model_validate(
        {"task": "m:T", "train": {"workers": 1}, "then": [{"federate": {"workers": 1, "clients": 2}}]}
    )
    keys = ["then.0.federate.local.micro_batch_size=2", "evaluation_batch_size=4", "loader.num_workers=3"]
    resumed = override_resources(chain, keys)
    first, second = (get_memory_overrides(resumed, stage) for stage in range(2))
    assert (first.pass_sizes, second.pass_sizes) == ({"evaluation": 4}, {"training": 2, "evaluation": 4})
    assert first.apply(resumed.compute).loader.num_workers == 3
    assert resumed.sha256 == chain.sha256
