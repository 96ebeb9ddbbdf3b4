"""AutoHAS within one training against models that need no search, at equal CPU time.

AutoHAS runs first, with its defaults and a limit on FLOPs. Each baseline then trains in a plain PyTorch loop for the
CPU time that the whole search took, on a cosine that spans that time. Only the evaluation on test data is not timed.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import product
from math import cos, pi
from random import Random
from typing import NamedTuple

import torch

from benchmarks.search_quality.library_spaces import LIBRARY_PROBLEMS
from benchmarks.search_quality.minilm_space import MINILM
from benchmarks.search_quality.search import MIN_SHARE, Row, count_flops, finish_search, make_context, make_spec
from benchmarks.search_quality.spaces import Problem
from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.search.trial_settings_and_results import get_search_section, get_trial_defaults
from ripieno.trainers import Context, Split, run_kind
from ripieno.trainers.tasks.losses import start_loss

AUTOHAS, UNIFORM, RANDOM, DROPPED = "autohas", "uniformly scaled", "random, near the limit", "top layers dropped"


class Setting(NamedTuple):
    """A space, the epochs of AutoHAS's one training, and the methods that get its CPU time."""

    problem: Problem
    epochs: float
    baselines: tuple[str, ...]
    seeds: range


SETTINGS = {
    "ViT, 2,400 steps": Setting(LIBRARY_PROBLEMS["ViT"], 8.0, (UNIFORM, RANDOM), range(20, 25)),
    "ResNet, 2,400 steps": Setting(LIBRARY_PROBLEMS["ResNet"], 8.0, (UNIFORM, RANDOM), range(20, 25)),
    "ResNet, 12,000 steps": Setting(LIBRARY_PROBLEMS["ResNet"], 40.0, (UNIFORM, RANDOM), range(20, 25)),
    "MiniLM, 375 steps": Setting(MINILM, 3.0, (DROPPED,), range(20, 23)),
}


def compare(setting: Setting, seed: int) -> dict[str, Row]:
    """Return each method's `config`, `test` accuracy, `cpu_s` and share of the limit, for one seed."""
    problem = setting.problem
    assert problem.limit is not None
    train_for(problem, problem.by_hand, 0.1, seed)  # with the next line, keeps imports and data out of all times
    count_flops(problem, problem.by_hand)
    options = {"trainings": 1, "cost": {"flops": problem.limit.flops, "limit": True}}
    rows = {AUTOHAS: finish_search(problem, setting.epochs, options, seed)}
    for name in setting.baselines:
        config = _draw_near_limit(problem, seed) if name == RANDOM else problem.by_hand
        rows[name] = train_for(problem, config, rows[AUTOHAS]["cpu_s"], seed)
    for name, row in rows.items():
        row["share"] = count_flops(problem, row["config"]) / problem.limit.flops
        assert row["share"] <= 1, f"{name} has a model above the limit"
    return rows


def _draw_near_limit(problem: Problem, seed: int) -> Config:
    assert problem.limit is not None
    limit, choices = problem.limit.flops, (declared["choice"] for declared in problem.space.values())
    configs = [dict(zip(problem.space, values, strict=True)) for values in product(*choices)]
    Random(seed).shuffle(configs)
    return next(config for config in configs if MIN_SHARE * limit <= count_flops(problem, config) <= limit)


def train_for(problem: Problem, config: Config, cpu_s: float, seed: int) -> Row:
    """Train a configuration with AdamW until `cpu_s` have passed, and test it."""
    spec = make_spec(problem, 1.0, seed)
    search, context = get_search_section(spec), make_context(spec)
    arguments = get_trial_defaults(search).build_model_arguments(config)
    batches, steps = _iter_batches(context, search.batch_size), 0
    started_s = time.process_time()
    model = context.new_model(arguments)
    optimizer = model.optimizer(search.optimizer.settings)
    model.module.train()
    torch.manual_seed(seed)
    while (progress := (time.process_time() - started_s) / cpu_s) < 1:
        optimizer.param_groups[0]["lr"] = search.optimizer.settings["lr"] * (1 + cos(pi * progress)) / 2
        indices = next(batches)
        loss, _ = start_loss(context.task, model.module, context.batch(Split.TRAIN, indices), len(indices))
        optimizer.zero_grad()
        torch.autograd.backward(loss)
        optimizer.step()
        steps += 1
    spent_s = time.process_time() - started_s
    test: Row = {"model": arguments, "split": "test", "start": 0, "count": context.samples(Split.TEST)}
    accuracy = run_kind("evaluate", {"weights": model.weights()}, test, context)[1]["accuracy"]
    return {"config": config, "test": 100 * accuracy, "cpu_s": spent_s, "steps": steps}


def _iter_batches(context: Context, batch_size: int) -> Iterator[torch.Tensor]:
    while True:
        yield from torch.randperm(context.samples(Split.TRAIN)).split(batch_size)
