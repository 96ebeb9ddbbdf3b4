"""A toy problem that a test can run thousands of times: noisy gradients of a quadratic.

Like real results, every result is a function of the seed and the work item.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch

from ripieno.orchestrator.engine.components import QUORUMS, make_quorum
from ripieno.orchestrator.engine.core.engine_interfaces import Values
from ripieno.orchestrator.engine.core.messages import Late
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute
from ripieno.orchestrator.engine.worker_pools.latency_models import hash_to_uniform
from ripieno.orchestrator.train.strategy import (
    Checkpoints,
    EarlyStopping,
    GlobalBatch,
    Lawa,
    LearningRate,
    LocalSteps,
    OnPlateau,
    SyncTraining,
    SyncTrainingSettings,
)
from tests.support.toy_problems.toy_problem import Answer, Case, Kinds, execute

SIZE = 3
CURVATURE = torch.tensor([1.0, 0.3, 0.1], dtype=torch.float64)


def make_toy_executor(
    values: Values, *, seed: int = 0, train_samples: int = 240, did: Callable[[int], None] | None = None
) -> Execute:
    """Return an executor of the operations of `SyncTraining` on the quadratic."""
    return execute(kinds(train_samples), values, seed, did)


def init(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int, train_samples: int = 240) -> Answer:
    """Return weights near (1, 1, 1)."""
    weights = torch.tensor([1 + hash_to_uniform(seed, i) for i in range(SIZE)], dtype=torch.float64)
    metrics = {"train_samples": float(train_samples), "validation_samples": 1500.0, "test_samples": 2100.0}
    return {"weights": {"w": weights}, "optimizer": {"step": torch.zeros(())}}, metrics


def _gradient(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    """Return a noisy gradient. The noise depends on the data block, so a retry gives the same gradient."""
    w = inputs["weights"]["w"]
    noise = [hash_to_uniform(seed, params["epoch"], params["block"], i) - 0.5 for i in range(SIZE)]
    gradient = CURVATURE * w + torch.tensor(noise, dtype=torch.float64)
    loss = float((CURVATURE * w * w).sum() / 2)
    metrics = {"loss": loss, "norm2": float(gradient @ gradient), "samples": 10.0}
    if "loss_scale" in params:
        metrics["loss_scale"] = min(params["loss_scale"], 2.0 ** (10 + params["block"] % 5))
    return compressed({"gradient": {"g": gradient}}, inputs, params, metrics)


def compressed(outputs: Any, inputs: Mapping[str, Any], params: Any, metrics: dict[str, float]) -> Answer:
    """If compression is on, round the output to tenths and carry the residual over to the next one."""
    if "compression" not in params:
        return outputs, metrics
    ((output, value),) = outputs.items()
    ((name, exact),) = value.items()
    whole = exact + inputs["residual"]["r"] if "residual" in inputs else exact
    sent = (10 * whole).round() / 10
    metrics |= {"sent_bytes": 3.0, "full_bytes": 24.0}
    return {output: {name: sent}, "residual": {"r": whole - sent}}, metrics


def _local_steps(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    """Take local steps with one gradient per block. The inner optimizer's state counts the steps."""
    w, taken = inputs["weights"]["w"], inputs["inner"]["taken"] if "inner" in inputs else torch.zeros(())
    w = w - inputs["own"]["g"] if "own" in inputs else w
    moved = w.clone()
    blocks = [(epoch, first + offset) for epoch, first, count in params["blocks"] for offset in range(count)]
    for epoch, block in blocks[: params["stop_after"]]:
        noise = [hash_to_uniform(seed, epoch, block, i) - 0.5 for i in range(SIZE)]
        moved = moved - params["optimizer"]["lr"] / (1 + taken) * (CURVATURE * moved + torch.tensor(noise))
    delta = w - moved
    steps = float(params["stop_after"])
    metrics = {"loss": float((CURVATURE * w * w).sum() / 2), "norm2": float(delta @ delta), "samples": 10 * steps}
    metrics |= {"steps": steps, "reach": 0.4}
    return {"gradient": {"g": delta}, "inner": {"taken": taken + params["stop_after"]}}, metrics


def _send(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    return compressed({"gradient": inputs["own"]}, inputs, params, {})


def _range_test(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    """Simulate a range test in which the usable learning rate grows with the square root of the batch size."""
    return {}, {"knee": 0.1 * params["batch_size"] ** 0.5}


def _aggregate(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    gradients = [inputs[f"gradient.{work}"]["g"] for work in params["gradients"]]
    mean = sum(gradients, torch.zeros(SIZE, dtype=torch.float64)) / len(gradients)
    weights = inputs["weights"]["w"]
    rate = params["optimizer"]["lr"] * params["lr_factor"]
    metrics = {"norm2": float(mean @ mean), "learning_rate": rate, "effective_learning_rate": rate}
    if "previous_mean" in inputs:
        change = mean - inputs["previous_mean"]["g"]
        step = weights - inputs["previous_weights"]["w"]
        metrics |= {
            "change_norm2": float(change @ change),
            "step_norm2": float(step @ step),
            "step_dot_gradient": float(step @ mean),
        }
    outputs = {
        "weights": {"w": weights - rate * mean},
        "optimizer": {"step": inputs["optimizer"]["step"] + 1},
    }
    if params["keep_mean"]:
        outputs["mean"] = {"g": mean}
    new = outputs["weights"]["w"]
    if "coast" in params:
        outputs["coasted"] = {"w": new - rate * mean / 2}
    if "ema" in params:
        average = inputs["average"]["w"] if "average" in inputs else new
        outputs["average"] = {"w": params["ema"] * average + (1 - params["ema"]) * new}
    if "lawa" in params:
        versions = [*(inputs[name]["w"] for name in params["lawa"]), new]
        outputs["average"] = {"w": sum(versions, torch.zeros(SIZE, dtype=torch.float64)) / len(versions)}
    return outputs, metrics


def evaluate(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    """Return the quadratic's value at the weights."""
    w = inputs["weights"]["w"]
    return {}, {"loss": float((CURVATURE * w * w).sum() / 2), "samples": float(params["count"])}


def _evaluate_for_summary(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    """Return partial values, from which the summary operation computes the loss."""
    _, metrics = evaluate(inputs, params, seed, work_id)
    return {"collected": {"heights": torch.full((params["count"],), metrics["loss"])}}, {"samples": metrics["samples"]}


def _summarize(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    parts = [inputs[f"collected.{number}"]["heights"] for number in range(params["parts"])]
    return {}, {"loss": float(torch.cat(parts).double().mean())}


WHOLE_SPLIT_KINDS: Kinds = {"evaluate": _evaluate_for_summary, "summarise": _summarize}
"""Operations that compute whole-split metrics."""


def kinds(train_samples: int = 240) -> dict[str, Any]:
    return {
        "init": partial(init, train_samples=train_samples),
        "gradient": _gradient,
        "local_steps": _local_steps,
        "send": _send,
        "receive": lambda *_: ({}, {}),
        "range_test": _range_test,
        "aggregate": _aggregate,
        "evaluate": evaluate,
    }


def strategy(quorum: str = "full", overlap: bool = False, **more: Any) -> SyncTraining:
    settings: dict[str, Any] = {
        "batch_size": 10,
        "epochs": 2,
        "optimizer": {"name": "sgd", "lr": 0.2},
        "evaluate_every": {"rounds": 7},
        "gradient_statistics": quorum in ("dynamic", "dbw"),
    }
    return SyncTraining(SyncTrainingSettings(overlap=overlap, **{**settings, **more}))


OPTIONS: Mapping[str, Mapping[str, object]] = {"static": {"k": 3}}

PLATEAU = OnPlateau("loss", "min", factor=0.3, patience=0, threshold=0.5, cooldown=1, min_lr=0.01)

VARIANTS: Mapping[str, tuple[str, Mapping[str, Any]]] = {
    "interrupted": ("dynamic", {"late": Late.INTERRUPT}),
    "compressed": ("rate", {"compression": {"name": "int8"}}),
    "float16 and ema": ("rate", {"backward": {"precision": "float16"}, "ema": 0.9}),
    "local steps": ("dynamic", {"local": LocalSteps(3, {"name": "sgd", "lr": 0.7})}),
    "shared out": ("static", {"shared": GlobalBatch(5, 5)}),
    "elastic batch": (
        "full",
        {"shared": GlobalBatch(2, 6), "learning_rate": LearningRate(schedule={"name": "StepLR"})},
    ),
    "the bell": ("bell", {"local": LocalSteps(7, {"name": "sgd", "lr": 0.7})}),
    "overlapped": (
        "bell",
        {"local": LocalSteps(2, {"name": "sgd", "lr": 0.7}), "overlap": True, "compression": {"name": "int8"}},
    ),
    "best, lawa": (
        "static",
        {
            "best": ("loss", "min"),
            "stopping": EarlyStopping(3, 1e-4),
            "lawa": Lawa(3, {"rounds": 4}),
            "checkpoints": Checkpoints({"rounds": 5}, 2),
        },
    ),
    "lower on a plateau": ("dynamic", {"learning_rate": LearningRate(plateau=PLATEAU)}),
    "knee, per epoch": (
        "dynamic",
        {"workers": 5, "learning_rate": LearningRate("knee", {"name": "StepLR", "step_size": 1}, "epoch")},
    ),
}
"""A quorum and non-default settings, by name."""


def _case(quorum: str, more: Mapping[str, Any]) -> Case:
    own = kinds() | (WHOLE_SPLIT_KINDS if "best" in more else {})
    slots = 3 if "overlap" in more else 1
    return Case(partial(strategy, quorum, **more), partial(make_quorum, quorum, **OPTIONS.get(quorum, {})), own, slots)


CASES: Mapping[str, Case] = {quorum: _case(quorum, {}) for quorum in QUORUMS} | {
    name: _case(quorum, more) for name, (quorum, more) in VARIANTS.items()
}
"""Training with every quorum and every variant."""
