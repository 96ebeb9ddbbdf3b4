"""The contract of every gang backend: a gang computes the same as a single-process worker."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from typing import Any

import pytest
import torch

from ripieno.cluster.forkserver import FORK_SERVER_ENV, ForkServer
from ripieno.cluster.peer_host_connections import PEER_HOSTS_ENV
from ripieno.orchestrator.engine.core.messages import COST, LOADING, Ref, Work
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute
from ripieno.orchestrator.runtime.workers.multi_rank_worker import make_gang_executor
from ripieno.orchestrator.runtime.workers.python_hash_seed import HASH_SEED
from ripieno.orchestrator.runtime.workers.ray_prestart import TRAINER_MODULES, WORKER_MODULES
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings
from ripieno.trainers import Context, Tensors, run_kind
from tests.support.gpt_task import ZeroWeights
from tests.support.two_host_worker import simulate_peer_host

TASK = "tests.support.gpt_task:ZeroWeights"
OPTIMIZER = {"name": "adamw", "lr": 0.01}
SGD = {"name": "sgd", "lr": 0.1, "momentum": 0.9}
STEPS = {"batch_size": 10, "stop_after": 3, "optimizer": OPTIMIZER, "clip_norm": 0.5, "model": {}}
FIRST, SECOND = ({**STEPS, "blocks": [[0, first, 3]]} for first in (0, 2))
BLOCK = {"epoch": 0, "block": 1, "batch_size": 10, "model": {}}
VALIDATION = {"split": "validation", "start": 2, "count": 21, "model": {}}
TRIAL = {"number": 3, "batch_size": 10, "optimizer": OPTIMIZER, "clip_norm": 0.5, "validation": 9, "model": {}}

TRAINERS = {
    "ddp": {"engine": "ddp"},
    "fsdp": {"engine": "fsdp"},
    "fsdp of 3": {"engine": "fsdp"},
    "fsdp on two hosts": {"engine": "fsdp"},
    "ddp on two hosts": {"engine": "ddp"},
    **{
        f"deepspeed, stage {stage}": {"engine": "deepspeed", "options": {"stage": stage, "config": {}}}
        for stage in (2, 3)
    },
    "deepspeed, offloaded": {
        "engine": "deepspeed",
        "options": {"stage": 1, "config": {"zero_optimization": {"offload_optimizer": {"device": "cpu"}}}},
    },
    "deepspeed, all offloaded": {
        "engine": "deepspeed",
        "options": {
            "stage": 3,
            "config": {
                "zero_optimization": {"offload_param": {"device": "cpu"}, "offload_optimizer": {"device": "cpu"}}
            },
        },
    },
}


LONG = ("fsdp of 3", "ddp on two hosts", "deepspeed, offloaded", "deepspeed, all offloaded")


class Worker:
    """One that is several processes, or alone."""

    def __init__(self, trainer: dict[str, Any] | None, ranks: int = 2) -> None:
        self.values, self.ranks, self.requests = MemoryValues(), ranks, 0
        self.trainer = {"optimizer": OPTIMIZER, "clip_norm": 0.5, **(trainer or {})}
        self._params = {} if trainer is None else {"trainer": self.trainer}
        self._context = Context(ZeroWeights(), seed=1)
        self._gang: Execute | None = None
        if trainer is not None:
            self._gang = make_gang_executor(TaskSettings(TASK, seed=1, ranks=ranks), self.values)

    def execute(
        self, kind: str, params: dict[str, Any], **inputs: Tensors
    ) -> tuple[dict[str, Tensors], dict[str, float]]:
        self.requests += 1
        if self._gang is None:
            outputs, metrics = run_kind(kind, inputs, params, self._context.for_work(self.requests))
            return dict(outputs), dict(metrics)
        refs = {name: Ref(f"{self.requests}.given.{name}") for name in inputs}
        for name, value in inputs.items():
            self.values.put(refs[name], value)
        found, metrics = self._gang(Work(self.requests, 0, kind, refs, {**self._params, **params}))
        return {name: self.values.get(ref) for name, ref in found.items()}, dict(metrics)


@pytest.fixture(scope="module")
def weights() -> Tensors:
    return run_kind("init", {}, {"model": {}}, Context(ZeroWeights(), seed=1))[0]["weights"]


@pytest.fixture(scope="module")
def fork_server() -> Iterator[ForkServer]:
    """The fork server of a run whose workers use DeepSpeed."""
    environment = {HASH_SEED: "0", "OMP_NUM_THREADS": "1", "DS_ACCELERATOR": "cpu"}
    fork_server = ForkServer.new([*WORKER_MODULES, *TRAINER_MODULES["deepspeed"]], environment)
    with fork_server.acquire():
        yield fork_server


@pytest.fixture(
    scope="module",
    params=[pytest.param(name, marks=[pytest.mark.soak] if name in LONG else []) for name in TRAINERS],
)
def gang(request: pytest.FixtureRequest, fork_server: ForkServer) -> Iterator[Worker]:
    ranks = 3 if request.param == "fsdp of 3" else 2
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setenv(FORK_SERVER_ENV, json.dumps(asdict(fork_server)))
        if "two hosts" in request.param:
            patch.setenv(PEER_HOSTS_ENV, stack.enter_context(simulate_peer_host(fork_server, TASK)))
        worker = Worker(TRAINERS[request.param], ranks)
        patch.delenv(PEER_HOSTS_ENV, raising=False)  # the fork server serves no peer host
        yield worker


@pytest.fixture
def alone() -> Worker:
    return Worker(None)


def test_steps_equal_those_of_one_process(gang: Worker, alone: Worker, weights: Tensors) -> None:
    (expected, reference), (found, metrics) = (
        one.execute("local_steps", FIRST, weights=weights) for one in (alone, gang)
    )
    assert_close(found["gradient"], expected["gradient"])
    assert metrics.pop(COST) > 0  # only real workers measure their batches
    assert metrics.pop(LOADING) >= 0
    assert metrics == pytest.approx({**reference, "ranks": gang.ranks}, rel=1e-4)


def test_the_gradient_equals_that_of_one_process(gang: Worker, alone: Worker, weights: Tensors) -> None:
    params = {**BLOCK, "trainer": {**gang.trainer, "optimizer": None, "clip_norm": None}}
    (expected, reference), (found, metrics) = (
        one.execute("gradient", params, weights=weights) for one in (alone, gang)
    )
    assert_close(found["gradient"], expected["gradient"])
    assert metrics.pop(COST) > 0  # only real workers measure their batches
    assert metrics.pop(LOADING) >= 0
    assert metrics == pytest.approx({**reference, "ranks": gang.ranks}, rel=1e-4)


def test_training_resumes_from_the_optimizer_state(gang: Worker, alone: Worker, weights: Tensors) -> None:
    both = []
    for one in (alone, gang):
        first, _ = one.execute("local_steps", FIRST, weights=weights)
        moved = {**weights, "parameters": weights["parameters"] - first["gradient"]["parameters"]}
        both.append(one.execute("local_steps", SECOND, weights=moved, inner=first["inner"])[0]["gradient"])
    assert_close(both[1], both[0])


def test_weights_loaded_after_an_evaluation_take_effect(gang: Worker, weights: Tensors) -> None:
    before, _ = gang.execute("local_steps", FIRST, weights=weights)
    gang.execute("evaluate", VALIDATION, weights={**weights, "parameters": weights["parameters"] * 2})
    again, _ = gang.execute("local_steps", FIRST, weights=weights)
    assert torch.equal(again["gradient"]["parameters"], before["gradient"]["parameters"])


def test_trials_equal_those_of_one_process(gang: Worker, alone: Worker) -> None:
    """Both from initial weights and resumed with optimizer state."""
    ends = []
    for one in (alone, gang):
        first, _ = one.execute("trial", {**TRIAL, "start": 0.0, "end": 0.4})
        ends.append(one.execute("trial", {**TRIAL, "start": 0.4, "end": 1.2}, **first))
    (expected, reference), (found, metrics) = ends
    assert found["weights"].keys() == expected["weights"].keys()
    assert_close(found["weights"], expected["weights"])
    assert metrics == pytest.approx({**reference, "ranks": gang.ranks}, rel=1e-4)


def test_a_client_update_equals_that_of_one_process(gang: Worker, alone: Worker, weights: Tensors) -> None:
    alone.requests = gang.requests  # the sample order depends on the work ID
    client = {"client": "a", "simulated": None, "epochs": 2, "batch_size": 20, "optimizer": SGD, "model": {}}
    client["trainer"] = {**gang.trainer, "clip_norm": None}  # federated clients do not clip gradients
    for params in (client, {**client, "stop_after": 3}):
        (expected, reference), (found, metrics) = (
            one.execute("local_update", params, weights=weights) for one in (alone, gang)
        )
        assert_close(found["update"], expected["update"])
        assert metrics == pytest.approx({**reference, "ranks": gang.ranks}, rel=1e-4)


def test_an_out_of_memory_trial_is_a_result(fork_server: ForkServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(fork_server)))
    gang = make_gang_executor(TaskSettings("tests.support.gpt_task:OutOfMemory", seed=1, ranks=2), MemoryValues())
    params = {**TRIAL, "start": 0.0, "end": 0.2, "trainer": {"engine": "ddp"}}
    assert gang(Work(1, 0, "trial", {}, params)) == ({}, {"out_of_memory": 1.0})


def test_evaluation_equals_that_of_one_process(gang: Worker, alone: Worker, weights: Tensors) -> None:
    (_, expected), (_, found) = (one.execute("evaluate", VALIDATION, weights=weights) for one in (alone, gang))
    assert found == pytest.approx(expected, rel=1e-5)


def test_micro_batches_give_the_full_batch_gradient(gang: Worker, weights: Tensors) -> None:
    whole, _ = gang.execute("local_steps", FIRST, weights=weights)
    parts, _ = gang.execute("local_steps", {**FIRST, "micro_batch_size": 2}, weights=weights)
    assert_close(parts["gradient"], whole["gradient"], buffers=False)


@pytest.mark.parametrize(
    ("trainer", "kind"),
    [
        ("deepspeed, stage 2", "gradient"),
        ("deepspeed, stage 3", "gradient"),
        ("deepspeed, stage 2", "local_steps"),
        ("fsdp", "local_steps"),
        pytest.param("deepspeed, offloaded", "local_steps", marks=pytest.mark.soak),
        pytest.param("deepspeed, all offloaded", "gradient", marks=pytest.mark.soak),
    ],
)
def test_float16_halves_the_loss_scale_until_no_gradient_overflows(
    fork_server: ForkServer, monkeypatch: pytest.MonkeyPatch, weights: Tensors, trainer: str, kind: str
) -> None:
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(fork_server)))
    half = Worker({**TRAINERS[trainer], "precision": "float16", "clip_norm": None})
    half.trainer["optimizer"] = None if kind == "gradient" else {"name": "sgd", "lr": 0.1}
    params = {"gradient": BLOCK, "local_steps": FIRST}[kind]
    found, metrics = half.execute(kind, {**params, "precision": "float16", "loss_scale": 2.0**40}, weights=weights)
    whole, _ = half.execute(kind, {**params, "precision": "float16", "loss_scale": 1.0}, weights=weights)
    assert 1 < metrics["loss_scale"] < 2.0**40
    difference = found["gradient"]["parameters"] - whole["gradient"]["parameters"]
    assert difference.norm() < 0.1 * whole["gradient"]["parameters"].norm()


def test_evaluation_uses_full_precision_whatever_the_training_precision(
    fork_server: ForkServer, monkeypatch: pytest.MonkeyPatch, alone: Worker, weights: Tensors
) -> None:
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(fork_server)))
    half = Worker({"engine": "deepspeed", "options": {"stage": 2, "config": {}}, "precision": "bfloat16"})
    (_, expected), (_, found) = (one.execute("evaluate", VALIDATION, weights=weights) for one in (alone, half))
    assert found == pytest.approx(expected, rel=1e-5)


def test_training_resumes_with_another_backend_and_world_size(
    fork_server: ForkServer, monkeypatch: pytest.MonkeyPatch, alone: Worker, weights: Tensors
) -> None:
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(fork_server)))
    zero = Worker({"engine": "deepspeed", "options": {"stage": 3, "config": {}}}, ranks=3)
    chain = [Worker({"engine": "fsdp"}), zero, Worker({"engine": "ddp"}, ranks=1)]
    ends = [after_three(workers, weights) for workers in (chain, [alone] * 3)]
    assert_close(ends[0], ends[1])


def after_three(workers: Sequence[Worker], weights: Tensors) -> Tensors:
    """Return the result of three successive workers, each resuming from the previous one."""
    inner: dict[str, Tensors] = {}
    for worker, params in zip(workers, (FIRST, SECOND, {**FIRST, "blocks": [[1, 0, 3]]}), strict=True):
        outputs, _ = worker.execute("local_steps", params, weights=weights, **inner)
        weights = {**weights, "parameters": weights["parameters"] - outputs["gradient"]["parameters"]}
        inner = {"inner": outputs["inner"]}
    return outputs["gradient"]


def assert_close(found: Tensors, expected: Tensors, *, buffers: bool = True) -> None:
    """Compare up to summation order, which Adam amplifies where a gradient is near zero."""
    difference = (found["parameters"] - expected["parameters"]).norm() / expected["parameters"].norm()
    assert difference < 1e-3
    if buffers:
        assert torch.equal(found["buffer.passes"], expected["buffer.passes"])


@pytest.mark.parametrize(
    ("stage", "zero"),
    [
        (2, {"reduce_bucket_size": "auto", "offload_param": {"device": "none"}, "round_robin_gradients": True}),
        pytest.param(1, {"parameter_alignment": True}, marks=pytest.mark.soak),
        pytest.param(3, {"stage3_prefetch_bucket_size": "auto"}, marks=pytest.mark.soak),
    ],
)
def test_deepspeed_steps_parameter_groups_as_one_process(
    stage: int, zero: dict[str, Any], fork_server: ForkServer, monkeypatch: pytest.MonkeyPatch, weights: Tensors
) -> None:
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(fork_server)))
    groups = [{"match": "*.bias", "lr": 0.3}, {"match": "blocks.0.*", "weight_decay": 0.5}]
    optimizer = {**SGD, "groups": groups}
    options = {"stage": stage, "config": {"zero_optimization": zero}}
    sharded = Worker({"engine": "deepspeed", "options": options, "optimizer": optimizer})
    updates = []
    for worker in (sharded, Worker(None)):
        first, _ = worker.execute("local_steps", {**FIRST, "optimizer": optimizer}, weights=weights)
        second, _ = worker.execute(
            "local_steps", {**SECOND, "optimizer": optimizer}, weights=weights, inner=first["inner"]
        )
        updates.append(second["gradient"])
    assert_close(*updates)
