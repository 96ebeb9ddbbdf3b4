"""Secure aggregation equals plain averaging, even when sites drop out."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace

import pytest
import torch

from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.messages import Cause, Failure, Ref, Work
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, ShiftedExponential
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults, VirtualPool
from ripieno.orchestrator.federate.strategy.secure_aggregation import KINDS, SecureFederation
from ripieno.orchestrator.federate.strategy.settings_and_metrics import FederationSettings, Rounds
from ripieno.orchestrator.federate.strategy.synchronous_rounds import Federation
from ripieno.orchestrator.runtime.workers.work_item_execution import make_executor
from ripieno.trainers import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS
from tests.support.digits_task import Digits

pytestmark = pytest.mark.simulation


SITES, ROUNDS = 6, 3
SETTINGS = FederationSettings(
    seed=7,
    rounds=Rounds(ROUNDS, needed=SITES, sampled=SITES, evaluate_every=ROUNDS),
    population=SITES,
    partition=None,
    local={"epochs": 1, "batch_size": 200, "drop_last": False, "proximal": 0.0},
    optimizer={"name": "sgd", "lr": 0.05},
    rule={"name": "fedavg"},
    proxy={"split": "validation", "samples": 10},
    min_workers=3,
)


def simulate(
    strategy: Federation | SecureFederation,
    faults: Faults | None = None,
    before: Callable[[Work], None] = lambda work: None,
) -> tuple[MemoryValues, list[Work]]:
    """Run to the end with every worker as a site that has all data. `before` is called before each work item."""
    values, works = MemoryValues(), list[Work]()
    execute = make_executor(values, Context(Digits(), 0))

    def watched(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        before(work)
        return execute(work)

    latency = Latency(ShiftedExponential(0.7), by_kind={"combine": Constant(0.1), "secure_sum": Constant(0.1)})
    pool = VirtualPool(SITES, watched, seed=1, latency=latency, faults=faults)
    core = Core(strategy, make_quorum("full"), min_workers=3)
    while not core.finished:
        actions = core.handle(pool.wait(core.deadline_s))
        works.extend(assignment.work for assignment in actions.submit)
        pool.cancel(actions.cancel)
        pool.submit(actions.submit)
    return values, works


def parameters(strategy: Federation | SecureFederation, values: MemoryValues) -> torch.Tensor:
    assert strategy.model is not None
    return values.get(strategy.model.weights)[PARAMETERS]


def test_weights_equal_plain_averaging_up_to_the_quantization_step() -> None:
    whole = replace(
        SETTINGS, local={**SETTINGS.local, "batch_size": 2000}
    )  # full batches, so that order does not matter
    plain, secure = Federation(whole), SecureFederation(whole)
    (plainly, _), (securely, works) = simulate(plain), simulate(secure)
    difference = parameters(plain, plainly) - parameters(secure, securely)
    assert 0 < float(difference.abs().max()) < 1e-6
    assert secure.final_metrics == pytest.approx(plain.final_metrics, rel=1e-4)
    assert [work.kind for work in works].count("secure_update") == SITES * ROUNDS


def test_no_uploaded_value_reveals_a_sites_weights() -> None:
    """These values are everything that the server has, in memory or kept for a resume."""
    values, works = simulate(SecureFederation(SETTINGS))
    sent = [work for work in works if work.kind == "secure_update"]
    assert all(work.irreplaceable for work in works if work.place.worker)
    for work in sent:
        (numbers,) = values.get(Ref(f"{work.id}.masked")).values()
        assert numbers.dtype == torch.int64
        assert float(numbers.double().abs().median()) > 2.0**61, "masked values look uniformly random"


@pytest.mark.parametrize("seed", range(3))
def test_secure_aggregation_continues_while_sites_join_and_leave(seed: int) -> None:
    strategy = SecureFederation(SETTINGS)
    faults = Faults(crash=0.03, back_s=1.5, duplicate=0.1, slow=0.1)
    values, _ = simulate(strategy, faults)
    assert parameters(strategy, values).isfinite().all()
    assert strategy.final_metrics is not None
    assert strategy.final_metrics["test_accuracy"] > 0.15


def test_a_round_restarts_when_no_site_answers_a_protocol_step() -> None:
    """This happens when the server is restarted."""
    strategy, left = SecureFederation(SETTINGS), Counter[str]()

    def leaving(work: Work) -> None:
        if work.kind in KINDS[1:] and left[work.kind] < SITES:
            left[work.kind] += 1
            raise WorkFailed(Failure(Cause.LOST_WORKER, "it left"))

    values, works = simulate(strategy, before=leaving)
    assert [work.kind for work in works].count("secure_keys") == SITES * (ROUNDS + len(KINDS) - 1)
    assert parameters(strategy, values).isfinite().all()


def test_sites_may_hide_their_samples_from_each_other_and_their_updates_from_the_server() -> None:
    private = {**SETTINGS.local, "privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0}}
    strategy = SecureFederation(replace(SETTINGS, local=private))
    values, _ = simulate(strategy)
    assert parameters(strategy, values).isfinite().all()
    steps = strategy.state.versions.private_steps.steps
    assert len(steps) == SITES
    assert set(steps.values()) == {ROUNDS * 6.0}, "1,200 samples in batches of 200"
