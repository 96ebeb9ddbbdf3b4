"""The cases with 8 micro-batches for a Task on worker processes, with and without `train.balance`."""

from __future__ import annotations

import random
import tempfile
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from benchmarks.stragglers.cases import CASES, MICRO_BATCH_S, RANKS, WARM_UP_STEPS, Case
from benchmarks.stragglers.sleeping_ranks import WIDTH, SleepingLayer
from ripieno import Split, Task
from ripieno.cluster.forkserver import ForkServer
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runtime.workers.python_hash_seed import get_hash_seed
from ripieno.orchestrator.runtime.workers.ray_prestart import WORKER_MODULES, build_base_environment
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.spec import Spec
from ripieno.testing.local_launcher import LocalProcesses

ACCUMULATE = 8
PER_STEP = RANKS * ACCUMULATE
SAMPLES = 100 * PER_STEP


def draw_costs(sigma: float) -> list[float]:
    draw = random.Random(0)
    return [MICRO_BATCH_S * draw.lognormvariate(-(sigma**2) / 2, sigma) for _ in range(SAMPLES)]


class Equal(Task):
    """Each sample sleeps for its cost. Samples are taken in order."""

    sigma = 0.0

    def model(self) -> nn.Module:
        return SleepingLayer(WIDTH, WIDTH)

    def data(self, split: Split) -> TensorDataset:
        count = SAMPLES if split is Split.TRAIN else 1
        return TensorDataset(torch.ones(count, WIDTH), torch.tensor(draw_costs(self.sigma)[:count]))

    def order(self, data: Dataset[Any], samples: Tensor) -> Tensor:
        return samples

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        outputs: Tensor = model(batch[0], float(batch[1].sum())) if model.training else batch[0]
        return outputs.square().mean()

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {"loss": 0.0}


class Unequal(Equal):
    sigma = 0.5

    def sample_costs(self, data: Dataset[Any]) -> list[float]:
        return draw_costs(self.sigma)


class StepEnds(dict[int, float]):
    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self.update((closed.round, closed.closed_s) for closed in actions.closed)


def measure_cases(steps: int) -> list[dict[str, Any]]:
    cases = [case for case in CASES if case.is_also_task]
    server = ForkServer.new(WORKER_MODULES, build_base_environment(1, get_hash_seed()))
    rows = []
    with server.acquire():
        for case in cases:
            unbalanced = _measure_share(case, steps, server, {"batch_size": ACCUMULATE, "micro_batch_size": 1})
            options = {"batch_size": 1, "gradients_per_round": PER_STEP, "balance": True, "quorum": "dynamic"}
            balanced = _measure_share(case, steps, server, options)
            row = {"case": case.name, "backend": "Task", "gain": balanced / unbalanced}
            rows.append(row | {"unbalanced, of the limit": unbalanced, "balanced, of the limit": balanced})
    return rows


def _measure_share(case: Case, steps: int, server: ForkServer, options: dict[str, Any]) -> float:
    """Return the throughput as a share of the limit."""
    last = WARM_UP_STEPS + steps
    train = {"workers": RANKS, "min_workers": RANKS, "quorum": "full", "exchange": "collective", "max_steps": last}
    given: dict[str, Any] = {"task": f"{__name__}:{'Unequal' if case.sigma else 'Equal'}", "train": train | options}
    if case.slowdown > 1:
        given["inject"] = {"slow": {"worker": RANKS - 1, "factor": case.slowdown}}
    ends_s = StepEnds()
    with tempfile.TemporaryDirectory() as folder:
        spec = Spec.model_validate(given | {"state": folder, "tracking": {"enabled": False}})
        outcome = start(spec, open_pool=partial(open_remote_pool, launcher=LocalProcesses(server)), observers=[ends_s])
    assert outcome.outcome == "done", outcome.reason
    costs = draw_costs(case.sigma)[PER_STEP * WARM_UP_STEPS : PER_STEP * last]
    return sum(costs) / (RANKS - 1 + 1 / case.slowdown) / (ends_s[last] - ends_s[WARM_UP_STEPS])
