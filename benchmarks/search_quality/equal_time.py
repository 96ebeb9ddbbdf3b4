"""AutoHAS within one training against models that need no search, at equal CPU time.

AutoHAS runs first, with its defaults and a limit on FLOPs. Each baseline then trains in a plain PyTorch loop, for as
many steps as fit into the CPU time of the whole search. The final evaluation is not timed. A step's CPU time varies by
half with the machine's other load, so the baselines' steps are timed at short intervals during the search.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from itertools import product
from math import cos, pi
from random import Random
from statistics import fmean
from typing import NamedTuple

import torch

from benchmarks.search_quality.library_spaces import LIBRARY_PROBLEMS
from benchmarks.search_quality.minilm_space import MINILM
from benchmarks.search_quality.search import MIN_SHARE, Row, count_flops, finish_search, make_context, make_spec
from benchmarks.search_quality.spaces import Problem
from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.search.trial_settings_and_results import get_search_section, get_trial_defaults
from ripieno.trainers import Split, run_kind
from ripieno.trainers.tasks.losses import start_loss

AUTOHAS, UNIFORM, RANDOM, DROPPED = "autohas", "uniformly scaled", "random, near the limit", "top layers dropped"
PROBE_S, PROBE_STEPS, PROBE_INTERVAL = 0.05, 4, 20  # the interval is a multiple of PROBE_S, or of a longer step
SEGMENTS = {"validate_every": 1.0, "validation_samples": 64}  # so that steps can be timed during the winner's training


class Setting(NamedTuple):
    """A space, the epochs of AutoHAS's one training, and the methods that get its CPU time."""

    problem: Problem
    epochs: float
    baselines: tuple[str, ...]
    seeds: range


SETTINGS = {
    "ViT, 2,400 steps": Setting(LIBRARY_PROBLEMS["ViT"], 8.0, (UNIFORM, RANDOM), range(20, 25)),
    "ResNet, 2,400 steps": Setting(LIBRARY_PROBLEMS["ResNet"], 8.0, (UNIFORM, RANDOM), range(20, 25)),
    "ResNet, 12,000 steps": Setting(LIBRARY_PROBLEMS["ResNet"], 40.0, (UNIFORM,), range(20, 24)),
    "MiniLM, 250 steps": Setting(MINILM, 2.0, (DROPPED,), range(20, 23)),
}


def compare(setting: Setting, seed: int) -> dict[str, Row]:
    """Return each method's `config`, `test` accuracy, `cpu_s` and share of the limit, for one seed."""
    problem = setting.problem
    assert problem.limit is not None
    configs = {
        name: _draw_near_limit(problem, seed) if name == RANDOM else problem.by_hand for name in setting.baselines
    }
    count_flops(problem, problem.by_hand)  # keeps imports and the validation data out of the search's time
    clock = StepClock({name: PlainLoop(problem, config, seed) for name, config in configs.items()})
    options = {"trainings": 1, "cost": {"flops": problem.limit.flops, "limit": True}}
    found = finish_search(problem, setting.epochs, options, seed, clock.tick, **SEGMENTS)
    rows = {AUTOHAS: {**found, "cpu_s": clock.cpu_s}}
    for name, config in configs.items():
        loop, steps, started_s = PlainLoop(problem, config, seed), round(clock.steps[name]), time.process_time()
        loop.train(steps)
        rows[name] = {"config": config, "steps": steps, "cpu_s": time.process_time() - started_s, "test": loop.test()}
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


class PlainLoop:
    """The training of one configuration with the problem's optimizer, without Ripieno's engine."""

    def __init__(self, problem: Problem, config: Config, seed: int) -> None:
        spec = make_spec(problem, 1.0, seed)
        self._search, self._context = get_search_section(spec), make_context(spec)
        self._arguments = get_trial_defaults(self._search).build_model_arguments(config)
        self._model = self._context.new_model(self._arguments)
        self._model.module.train()
        self._optimizer = self._model.optimizer(self._search.optimizer.settings)
        self._batches = self._iter_batches(torch.Generator().manual_seed(seed))

    def train(self, steps: int) -> None:
        """Take these steps on a cosine schedule."""
        context = self._context
        with context.randomness():
            for step, indices in zip(range(steps), self._batches, strict=False):
                factor = (1 + cos(pi * step / steps)) / 2
                self._optimizer.param_groups[0]["lr"] = self._search.optimizer.settings["lr"] * factor
                loss, _ = start_loss(
                    context.task, self._model.module, context.batch(Split.TRAIN, indices), len(indices)
                )
                self._optimizer.zero_grad()
                torch.autograd.backward(loss)
                self._optimizer.step()

    def time_step(self) -> float:
        """Return the CPU time of a step, with warm caches."""
        self.train(1)
        started_s, steps = time.process_time(), 0
        while (spent_s := time.process_time() - started_s) < PROBE_S:
            self.train(PROBE_STEPS)
            steps += PROBE_STEPS
        return spent_s / steps

    def test(self) -> float:
        """Return the test accuracy in percent."""
        count = self._context.samples(Split.TEST)
        params: Row = {"model": self._arguments, "split": "test", "start": 0, "count": count}
        return 100 * run_kind("evaluate", {"weights": self._model.weights()}, params, self._context)[1]["accuracy"]

    def _iter_batches(self, generator: torch.Generator) -> Iterator[torch.Tensor]:
        samples = self._context.samples(Split.TRAIN)
        while True:
            yield from torch.randperm(samples, generator=generator).split(self._search.batch_size)


class StepClock:
    """Converts the CPU time of a search into steps of other models, at the speed that the machine has at that time."""

    def __init__(self, probes: Mapping[str, PlainLoop]) -> None:
        self._probes, self._step_s = probes, {name: probe.time_step() for name, probe in probes.items()}
        self.cpu_s, self.steps = 0.0, dict.fromkeys(probes, 0.0)
        self._started_s = time.process_time()

    def tick(self, is_last: bool) -> None:
        spent_s = time.process_time() - self._started_s
        if not is_last and spent_s < PROBE_INTERVAL * max(PROBE_S, *self._step_s.values()):
            return
        self.cpu_s += spent_s
        for name, probe in self._probes.items():
            before, self._step_s[name] = self._step_s[name], probe.time_step()
            self.steps[name] += spent_s / fmean((before, self._step_s[name]))
        self._started_s = time.process_time()
