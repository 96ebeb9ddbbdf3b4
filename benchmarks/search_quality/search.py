"""One search on a budget, on the real core in this process, and one training from scratch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeAlias

import torch

from benchmarks.search_quality.spaces import BATCH, OPTIMIZER, SAMPLES, Problem
from ripieno.orchestrator.engine.core.messages import Ref, Work
from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import find_live_refs
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.workers.in_process_task_loading import with_resident_outputs
from ripieno.orchestrator.runtime.workers.work_item_execution import make_executor
from ripieno.orchestrator.search.trial_settings_and_results import get_trial_defaults
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import Context, Split, load_task, run_kind
from ripieno.trainers.training.flops_and_latency import measure_costs

Row: TypeAlias = dict[str, Any]

FORWARD = 1 / (3 * BATCH)  # a validation sample's cost in steps
VALIDATION = SAMPLES[Split.VALIDATION] * FORWARD
SHORT_RUN_STEPS, SHORT_RUN_SAMPLES, CANDIDATES = 20, 256, 4  # the defaults of AutoHAS with short runs
SUPERNET, SHORT_RUNS, ASHAS = "autohas, supernet", "autohas, short runs", ("asha", "asha, tuned, with tpe")
DEFAULTS = "autohas, default settings"
MIN_SHARE = 0.8  # of a limit on FLOPs, which the models of all other searches must use
TUNED = {"first": 1 / 27, "eta": 3, "startup": 5, "validation_samples": 256}  # `first` is a share of one training


def count_training_steps(epochs: float) -> float:
    """Return the cost of one training with its validation."""
    return epochs * SAMPLES[Split.TRAIN] / BATCH + VALIDATION


def search(problem: Problem, epochs: float, method: str, trainings: float, seed: int) -> Row:
    """Run a search, and return its choice as `config` and its `cost` in trainings.

    Every method pays for one full training of its choice. ASHA continues its leader from the checkpoint, so it searches
    until the rest of the budget is just enough for that.
    """
    total = count_training_steps(epochs)
    if method in ASHAS:
        return _search_with_asha(problem, epochs, method, trainings, seed)
    options: Row = {"trainings": trainings}
    if method == SHORT_RUNS:
        sharing = 0 if "optimizer.lr" in problem.space else 1.25  # one step each, and the warm-up
        update = CANDIDATES * (SHORT_RUN_STEPS + SHORT_RUN_SAMPLES * FORWARD + sharing)
        options = {"updates": max(1, int((trainings - 1) * total / update))}
    if problem.limit:
        options |= {"retrain": True, "cost": {"flops": problem.limit.flops, "limit": True}}
        if method != DEFAULTS:
            options["cost"]["min_share"] = MIN_SHARE
    spec = make_spec(problem, epochs, seed, method={"autohas": options}, confirm={"top": 1})
    strategy, steps = next((run, steps) for run, steps in _run(spec) if run.final_selection.table.trials)
    policy = strategy.policy
    probs = {
        one.name: dict(zip(map(str, one.options), policy.probabilities(number), strict=True))
        for number, one in enumerate(policy.decisions)
    }
    return {"config": strategy.final_selection.confirmation.configs[0], "cost": steps / total + 1, "policy": probs}


def finish_search(
    problem: Problem, epochs: float, options: Row, seed: int, tick: Callable[[bool], None], **keys: Any
) -> Row:
    """Run AutoHAS to its end. Return its `config`, its model's `test` accuracy, and its `steps`.

    `tick` is called after each result until the model is trained, and its argument is true the last time.
    """
    spec, row = make_spec(problem, epochs, seed, method={"autohas": options}, **keys), Row()
    for strategy, steps in _run(spec):
        selection = strategy.final_selection
        if not row:
            tick(is_trained := selection.final is not None)
            row = {"steps": steps} if is_trained else {}
    config = selection.table.trials[selection.chosen].config
    return {**row, "config": config, "test": 100 * selection.final_metrics["test_accuracy"]}


def _search_with_asha(problem: Problem, epochs: float, method: str, trainings: float, seed: int) -> Row:
    total, found = count_training_steps(epochs), Row()
    keys: Row = {"method": "asha"}
    if method != "asha":
        options = {"propose": "tpe", "first": epochs * TUNED["first"], "eta": TUNED["eta"], "startup": TUNED["startup"]}
        keys = {"method": {"asha": options}, "validation_samples": TUNED["validation_samples"]}
    if problem.limit:
        keys["constraints"] = [
            f"{problem.limit.formula} <= {problem.limit.flops}",
            f"{problem.limit.formula} >= {MIN_SHARE * problem.limit.flops}",
        ]
    for strategy, steps in _run(make_spec(problem, epochs, seed, trials=1000, confirm=None, **keys)):
        if steps > trainings * total:
            break
        if strategy.table.best(1):
            remaining = epochs - strategy.table.trials[strategy.chosen.trial].epochs
            cost = (steps + (count_training_steps(remaining) if remaining > 1e-9 else 0.0)) / total
            found = {"config": strategy.chosen.config, "cost": cost} if cost <= trainings else found
    return found


def train(problem: Problem, epochs: float, config: Config, seed: int) -> Row:
    """Train a configuration from scratch, and return its `validation` and `test` accuracy in percent."""
    spec = make_spec(problem, epochs, seed)
    assert spec.search is not None
    context, params = make_context(spec), get_trial_defaults(spec.search).build_params(config)
    outputs, metrics = run_kind(
        "trial", {}, {**params, "number": 0, "start": 0, "end": epochs, "validation": 0}, context
    )
    if metrics["diverged"]:
        return {"validation": 0.0, "test": 0.0}
    test = {"model": params["model"], "split": "test", "start": 0, "count": SAMPLES[Split.TEST]}
    accuracy = run_kind("evaluate", {"weights": outputs["weights"]}, test, context)[1]["accuracy"]
    return {"validation": 100 * metrics["validation_accuracy"], "test": 100 * accuracy}


def count_flops(problem: Problem, config: Config) -> float:
    """Return the FLOPs per sample of a configuration's model, as AutoHAS counts them."""
    context = make_context(make_spec(problem, 1.0, 0))
    model = context.task.model(**{name.removeprefix("model."): value for name, value in config.items()})
    return measure_costs(["flops"], model, context)["flops"]


def make_spec(problem: Problem, epochs: float, seed: int, **keys: Any) -> Spec:
    """Return the spec of a search on one worker, with these further keys."""
    section = {
        "workers": 1,
        "space": problem.space,
        "epochs": epochs,
        "validate_every": epochs,
        "batch_size": BATCH,
        "optimizer": OPTIMIZER,
        "learning_rate_schedule": {"name": "CosineAnnealingLR", "T_max": "100%"},
        "metric": "accuracy",
    }
    return Spec.model_validate({"task": problem.task, "seed": seed, "search": {**section, **problem.keys, **keys}})


def make_context(spec: Spec) -> Context:
    """Return a worker's context, on one thread."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    return Context(load_task(spec.task, compute=spec.compute), spec.seed)


def _run(spec: Spec) -> Iterator[tuple[Any, float]]:
    """Run a search whose clock counts steps, and yield its strategy and that count after each result."""
    steps, values, core = 0.0, MemoryValues(), build_core(spec, ready=True)
    execute = with_resident_outputs(make_executor(values, make_context(spec)), values)
    stored: set[Ref] = set()

    def execute_and_count(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        nonlocal steps
        outputs, metrics = execute(work)
        steps += _count_steps(work.kind, work.params, metrics)
        stored.update(outputs.values())
        return outputs, metrics

    for _ in run_event_loop(core, InlinePool(1, execute_and_count, lambda: steps)):
        unused = stored - find_live_refs(core)
        values.release(unused)
        stored -= unused
        yield core.strategy, steps


def _count_steps(kind: str, params: Mapping[str, Any], metrics: Mapping[str, float]) -> float:
    if kind == "gradient":
        scoring = params["subnet"].get("scoring", {})
        return float(1 + FORWARD * scoring.get("count", 0) + scoring.get("batches", {}).get("steps", 0))
    if kind == "trial":
        return metrics["samples"] / int(params["batch_size"]) + (FORWARD * params["validation"] or VALIDATION)
    return metrics.get("steps", 0.0) + (FORWARD * SHORT_RUN_SAMPLES if kind == "candidate" else 0.0)
