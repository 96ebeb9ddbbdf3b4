"""The scheduling decision through seeded histories, and proof that their checks find faults."""

import os

import pytest

from ripieno.orchestrator.controller.scheduling import decision
from ripieno.orchestrator.controller.scheduling.draft_plan import DraftPlan
from ripieno.orchestrator.controller.scheduling.free_resources import FreeNode, FreeResources
from tests.support.scheduling_histories import History, Violation

pytestmark = pytest.mark.simulation


HISTORIES = 2000
BATCH = 500
FIRST = int(os.environ.get("SOAK") or 0) * HISTORIES


def simulate(seeds):
    """Return the number of preemptions."""
    preemptions = 0
    for seed in seeds:
        history = History(seed)
        try:
            history.run()
        except Violation as violation:
            violation.add_note(f"seed {seed}")
            raise
        preemptions += history.preemptions
    return preemptions


@pytest.mark.parametrize("first", range(FIRST, FIRST + HISTORIES, BATCH))
def test_no_overbooking_no_vain_preemption_quotas_hold_and_every_run_that_fits_ends(first):
    assert simulate(range(first, first + BATCH)) > BATCH / 2, "the histories must have preemptions to check"


def forget_memory(monkeypatch):
    take = FreeNode.take

    def take_without_memory(node, *args):
        take(node, *args)
        node.memory = node.node.memory

    monkeypatch.setattr(FreeNode, "take", take_without_memory)


def keep_all_victims_out(monkeypatch):
    monkeypatch.setattr(DraftPlan, "restore", lambda *_: None)


def count_quotas_per_pool(monkeypatch):
    monkeypatch.setattr(DraftPlan, "count_quotas_left", lambda draft, *_, **__: draft.cluster.gpu_quotas)


def reserve_no_nodes(monkeypatch):
    monkeypatch.setattr(decision, "reserve_nodes", lambda *_: None)


def grow_on_cordoned_nodes(monkeypatch):
    monkeypatch.setattr(FreeResources, "_is_open", lambda *_: True)


@pytest.mark.parametrize(
    ("plant", "invariant"),
    [
        (forget_memory, "overbooked"),
        (keep_all_victims_out, "preemption in vain"),
        (count_quotas_per_pool, "quota"),
        (reserve_no_nodes, "starved"),
        (grow_on_cordoned_nodes, "barred node"),
    ],
)
def test_a_planted_fault_is_found(monkeypatch, plant, invariant):
    plant(monkeypatch)
    with pytest.raises(Violation) as found:
        simulate(range(HISTORIES))
    assert found.value.args[0] == invariant
