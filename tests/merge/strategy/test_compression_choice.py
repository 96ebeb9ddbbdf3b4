"""The `compress` strategy on a toy problem, where a coarser step gives a smaller file and a higher loss."""

import pytest
import torch

from ripieno.orchestrator.engine.journal.snapshots import from_json, to_json
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.latency_models import Latency, ShiftedExponential
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults, VirtualPool
from ripieno.orchestrator.merge.compress.compressed_model_selection import Compression, CompressionSettings
from ripieno.orchestrator.runtime.strategy.worker_operation_request import START
from ripieno.orchestrator.train.backup_workers.fixed_backup_workers import Full
from tests.support.invariant_checking_core import CheckedCore
from tests.support.toy_problems.toy_problem import execute
from tests.support.toy_problems.train import evaluate, init

STEPS = (0.001, 5.0, 0.01, 0.01, float("inf"), 0.002)  # the two of 0.01 tie, and the infinite step gives NaN


def compress(inputs, params, seed, work_id):
    step = STEPS[params["methods"]["round"]["index"]]
    weights = {"w": (inputs["weights"]["w"] / step).ceil() * step}
    return {"file": weights, "weights": weights}, {"size_bytes": 10 / step, "source_bytes": 1e6}


@pytest.mark.parametrize("seed", range(6))
def test_the_choice_does_not_depend_on_arrival_order_faults_or_snapshots(seed):
    candidates = [{"round": {"index": index}} for index in range(len(STEPS))]
    strategy, values = Compression(CompressionSettings(candidates, {}, {}, "loss", "min", 0.5)), MemoryValues()
    values.put(START, {"w": torch.zeros(3)})
    run_work = execute({"init": init, "compress_model": compress, "evaluate": evaluate}, values, 0)
    latency, faults = Latency(ShiftedExponential(1.0)), Faults(crash=0.03, duplicate=0.2)
    pool = VirtualPool(1 + seed, run_work, seed=seed, latency=latency, faults=faults)
    core = CheckedCore(strategy, Full(), seed=seed, independent=True)
    while not core.finished:
        actions = core.handle(pool.wait(core.deadline_s))
        pool.cancel(actions.cancel)
        pool.submit(actions.submit)
        strategy.state = from_json(to_json(strategy.state), Compression(strategy.settings).state)
    assert strategy.state.chosen == 3
    assert [number for number, entry in enumerate(strategy.state.entries) if "test" in entry.splits] == [0, 3]
    assert set(strategy.list_live_refs()) == {strategy.source.weights, strategy.chosen.weights, strategy.chosen.file}
