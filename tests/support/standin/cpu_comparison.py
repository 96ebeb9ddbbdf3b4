"""Runs of a spec in this process, on the CPU and on the stand-in, whose results must agree."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import pytest
import torch

from ripieno.orchestrator.engine.core.messages import AGGREGATOR, Ref, Work
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.workers.work_item_execution import make_executor
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import Context, Task, Tensors, make_deterministic
from tests.support.digits_runs import make_deterministic_pool
from tests.support.standin import get_device


class Trained(NamedTuple):
    weights: Tensors
    metrics: Mapping[str, float]
    kinds: set[str]
    aggregator_passes: set[str]  # kinds of work in which the aggregator called a module


def run_in_process(task: Task, verb: str, section: Mapping[str, Any], device: torch.device) -> Trained:
    """Run one verb with the decisions of a run on GPUs, and all work on `device`."""
    make_deterministic(1)
    given = {"task": "some:Task", verb: {"workers": 1, **section}, "resources": {"per_worker": {"gpu": 1}}}
    spec, values = Spec.model_validate(given), MemoryValues()
    on_device = make_executor(values, Context(task, 0, device))
    kinds, passes = set[str](), set[str]()

    def execute(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        kinds.add(work.kind)
        if work.place.role != AGGREGATOR:
            return on_device(work)
        with torch.nn.modules.module.register_module_forward_pre_hook(lambda *_: passes.add(work.kind)):
            return on_device(work)

    core = build_core(spec, ready=True)
    for _, actions in run_event_loop(core, make_deterministic_pool(spec.section.max_worker_count, execute)):
        for failure in filter(None, (one.result.failure for one in actions.completed)):
            raise AssertionError(f"{failure.message}\n{failure.traceback}")
    return Trained(values.get(core.strategy.model.weights), core.strategy.final_metrics, kinds, passes)


def compare_with_cpu(make_task: Callable[[], Task], verb: str, section: Mapping[str, Any]) -> set[str]:
    """Require the CPU's weights and metrics up to rounding, and return the kinds of work. Needs `cpu_rng`."""
    expected, found = (run_in_process(make_task(), verb, section, one) for one in (torch.device("cpu"), get_device()))
    torch.testing.assert_close(dict(found.weights), dict(expected.weights), rtol=1e-3, atol=1e-4)
    assert found.metrics == pytest.approx(expected.metrics, rel=1e-3, abs=1e-4)
    assert not found.aggregator_passes or section.get("clients") == "sites"  # whose server has no workers
    return found.kinds
