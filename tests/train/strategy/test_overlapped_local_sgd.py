"""Local steps whose exchange overlaps with the next ones: real training on the digits, on the virtual clock."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from ripieno.orchestrator.engine.core.messages import RECEIVE, SEND, Cause, Failure, Ref, Work, WorkResult
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults, VirtualPool
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.trainers import Context, Split
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS
from tests.support.digits_runs import digits_spec
from tests.support.digits_task import Digits

WORKERS, STEPS, BLOCKS = 2, 3, 48
ROUNDS = BLOCKS // (WORKERS * STEPS)
SGD = {"name": "sgd", "lr": 0.1}


class Run:
    """A round takes one second, or `slower` on the second worker. Training diverges from round `diverges` on."""

    def __init__(
        self, send_s: float = 0.5, faults: Faults | None = None, slower: float = 1, diverges: int = 10**6, **train: Any
    ) -> None:
        spec = digits_spec(Path(), **{"workers": WORKERS, "local_steps": STEPS, "overlap": True, **train})
        self.values, core = MemoryValues(), build_core(spec, ready=True)
        real = LocalTask(spec).execute(self.values)

        def execute(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
            if work.kind == "local_steps" and work.round >= diverges:
                raise WorkFailed(Failure(Cause.NON_FINITE, "the loss is nan"))
            return real(work)

        seconds = {"init": 0.0, "evaluate": 0.0, "aggregate": 0.0, SEND: send_s, RECEIVE: 0.75}
        latency = Latency(factors={1: slower}, by_kind={kind: Constant(each) for kind, each in seconds.items()})
        pool = VirtualPool(
            spec.section.max_worker_count, execute, latency=latency, faults=faults, slots=spec.section.slots
        )
        self.results = [completed for _, actions in run_event_loop(core, pool) for completed in actions.completed]
        assert core.strategy.model is not None
        self.weights, self.took_s = self.values.get(core.strategy.model.weights)[PARAMETERS], core.state.now_s

    def list_results(self, kind: str) -> list[WorkResult]:
        return [
            completed for completed in self.results if completed.work.kind == kind and completed.result.failure is None
        ]


def blocks_of(completed: WorkResult) -> list[tuple[int, int]]:
    """Return the (epoch, block) pairs that a work item stepped on."""
    parts: Any = completed.work.params["blocks"]
    blocks = [(epoch, first + offset) for epoch, first, count in parts for offset in range(count)]
    return blocks[: int(completed.result.metrics["steps"])]


def test_weights_equal_a_plain_loop_with_one_round_of_staleness() -> None:
    run, context, model = Run(optimizer=SGD), Context(Digits(), seed=0), Digits().model()
    shared = torch.nn.Parameter(
        run.values.get(run.list_results("init")[0].result.outputs["weights"])[PARAMETERS].clone()
    )
    outer = torch.optim.SGD([shared], lr=0.5, momentum=0.9, nesterov=True)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    batches = (context.batch(Split.TRAIN, block) for epoch in (0, 1) for block in context.order(epoch).split(50))

    def way_from(start: torch.Tensor) -> torch.Tensor:
        vector_to_parameters(start.clone(), model.parameters())
        for _ in range(STEPS):
            inputs, labels = next(batches)
            inner.zero_grad()
            torch.autograd.backward(cross_entropy(model(inputs), labels))
            inner.step()
        return start - parameters_to_vector(model.parameters()).detach()

    deltas = [way_from(shared.detach()) for _ in range(WORKERS)]
    for left in reversed(range(ROUNDS)):
        shared.grad = torch.stack(deltas).mean(0)
        coasted = shared.detach() - 0.5 * 0.9**2 * outer.state[shared].get("momentum_buffer", 0.0)
        deltas = [way_from(coasted - own) for own in deltas] if left else []
        outer.step()
    torch.testing.assert_close(run.weights, shared.detach())


@pytest.mark.parametrize(
    "schedule",
    [
        None,
        {"name": "StepLR", "step_size": 3},
        {"name": "StepLR", "step_size": 1, "per": "epoch"},
        {"name": "CosineAnnealingLR", "T_max": "100%"},
    ],
)
def test_a_single_worker_takes_the_same_steps_with_and_without_overlap(schedule: Any) -> None:
    one, other = (Run(workers=1, overlap=overlap, learning_rate_schedule=schedule) for overlap in (True, False))
    assert torch.equal(one.weights, other.weights)


def test_a_round_takes_the_max_of_compute_and_exchange_with_equal_weights() -> None:
    hidden, too_long = Run(send_s=0.5), Run(send_s=3.0)
    assert (hidden.took_s, too_long.took_s) == (ROUNDS + 0.5, 1 + 3.0 * ROUNDS)
    assert torch.equal(hidden.weights, too_long.weights)


def test_weights_are_prefetched_before_the_steps_that_use_them() -> None:
    run = Run()
    sent_s = {
        (completed.result.worker, completed.work.inputs["weights"]): completed.dispatched_s
        for completed in run.list_results(RECEIVE)
    }
    for completed in run.list_results("local_steps")[2 * WORKERS :]:
        assert sent_s[completed.result.worker, completed.work.inputs["weights"]] < completed.dispatched_s


@pytest.mark.parametrize("quorum", ["bell", "full"])
def test_every_block_is_applied_once_although_pseudo_gradients_are_lost_in_transit(quorum: str) -> None:
    run = Run(faults=Faults(crash=0.12), slower=3, quorum=quorum, min_workers=1)
    assert any(completed.work.kind == SEND and completed.result.failure for completed in run.results)
    steps = {f"gradient.{completed.work.id}": completed for completed in run.list_results("local_steps")}
    deltas = [
        steps[name] for completed in run.list_results("aggregate") for name in completed.work.inputs if name in steps
    ]
    used = Counter(block for delta in deltas for block in blocks_of(delta))
    assert set(used.values()) == {1}
    assert used.keys() >= {divmod(block, BLOCKS // 2) for block in range(BLOCKS)}


def test_divergence_is_detected_although_the_worker_can_still_receive() -> None:
    with pytest.raises(RunFailed, match="every connected worker returned NaN or Inf"):
        Run(slower=3, diverges=3)


@pytest.mark.parametrize("state", [{"local_steps": STEPS}, {"local_steps": 1, "compression": "int4"}])
def test_without_overlap_a_full_quorums_weights_do_not_depend_on_worker_speed(state: Any) -> None:
    one, other = (Run(slower=slower, overlap=False, **state) for slower in (0.5, 2))
    assert torch.equal(one.weights, other.weights)
