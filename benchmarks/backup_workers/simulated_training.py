"""Training of a small NumPy objective on a virtual clock, with the real core, strategy, quorum and pool.

Each gradient uses i.i.d. samples instead of the strategy's next block.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from statistics import fmean

import numpy as np

from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.engine_interfaces import Quorum
from ripieno.orchestrator.engine.core.messages import Ref, Work
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency
from ripieno.orchestrator.engine.worker_pools.simulated_pool import VirtualPool
from ripieno.orchestrator.train.strategy import SyncTraining, SyncTrainingSettings
from ripieno.orchestrator.train.strategy.sync_training_settings import LearningRate
from tests.train.backup_workers.sgd_simulation import Array, Objective

WORKERS = 16


@dataclass(frozen=True, slots=True)
class Setting:
    """A training problem.

    Attributes:
        proportional: Use the learning rate η·k/n instead of η.
        target: Loss over all samples at which a run ends.
        check_every: Rounds between evaluations of that loss.
        limit_s: Time assigned to a run that has not reached the target by then.
    """

    objective: Objective
    learning_rate: float
    proportional: bool
    target: float
    momentum: float = 0.0
    check_every: int = 1
    limit_s: float = 3_000.0


@dataclass(frozen=True, slots=True)
class Run:
    """The time to the target, in mean round trips, and the mean number of results per round."""

    took_s: float
    mean_k: float


def train(setting: Setting, latency: Latency, quorum: Quorum, seed: int, workers: int = WORKERS) -> Run:
    """Train once, up to the target."""
    strategy = SyncTraining(
        SyncTrainingSettings(
            batch_size=1,
            epochs=1.0,
            optimizer={"name": "sgd", "lr": setting.learning_rate, "momentum": setting.momentum},
            workers=workers,
            gradient_statistics=True,
            learning_rate=LearningRate("proportional" if setting.proportional else "constant"),
        )
    )
    trainer = Trainer(setting, seed)
    core = Core(strategy, quorum, seed=seed, workers=workers)
    instant = {"init": Constant(0.0), "aggregate": Constant(0.0)}
    pool = VirtualPool(workers, trainer, seed=seed, latency=replace(latency, by_kind=instant))
    ks: list[int] = []
    for _, actions in run_event_loop(core, pool):
        ks.extend(closed.arrived for closed in actions.closed)
        if actions.rows and len(ks) % setting.check_every == 0 and trainer.arrived:
            break
        if core.state.now_s >= setting.limit_s:
            break
    return Run(min(core.state.now_s, setting.limit_s), fmean(ks))


class Trainer:
    """Executes the work items of `SyncTraining` in NumPy. Late gradients are timed but not computed."""

    def __init__(self, setting: Setting, seed: int) -> None:
        self._setting, self._seed = setting, seed
        self._values: dict[Ref, Array] = {}
        self._round = 0  # the open round
        self.weights: Array = np.zeros(0)
        self._velocity: Array = np.zeros(0)

    @property
    def arrived(self) -> bool:
        return self._setting.objective.full_loss(self.weights) <= self._setting.target

    def __call__(self, work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        if work.kind == "init":
            self._publish(work, self._setting.objective.start(np.random.default_rng((self._seed, 0))))
            self._velocity = np.zeros_like(self.weights)
            samples = {"train_samples": 1e9, "validation_samples": 0.0, "test_samples": 0.0}
            return self._put(work, weights=self.weights, optimizer=np.zeros(0)), samples
        if work.kind == "aggregate":
            return self._stepped(work)
        if work.round < self._round:
            return {}, {}
        rng = np.random.default_rng((self._seed, 1, work.id))
        losses, (gradient,) = self._setting.objective.gradients(self._values[work.inputs["weights"]], 1, rng)
        metrics = {"loss": float(losses[0]), "norm2": float(gradient @ gradient), "samples": 1.0}
        return self._put(work, gradient=gradient), metrics

    def _stepped(self, work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        inputs = {name: self._values[ref] for name, ref in work.inputs.items()}
        weights = inputs["weights"]
        gradients = [value for name, value in inputs.items() if name.startswith("gradient.")]
        mean = np.mean(gradients, axis=0)
        metrics = {"norm2": float(mean @ mean)}
        if "previous_mean" in inputs:
            change, step = mean - inputs["previous_mean"], weights - inputs["previous_weights"]
            metrics["change_norm2"] = float(change @ change)
            metrics["step_norm2"], metrics["step_dot_gradient"] = float(step @ step), float(mean @ step)
        rate = self._setting.learning_rate * float(str(work.params["lr_factor"]))
        metrics["learning_rate"] = rate
        metrics["effective_learning_rate"] = rate / (1 - self._setting.momentum)
        self._velocity = self._setting.momentum * self._velocity + mean
        self._values = {work.inputs["weights"]: weights}  # all other values belong to finished rounds
        self._publish(work, weights - rate * self._velocity)
        return self._put(work, weights=self.weights, optimizer=np.zeros(0), mean=mean), metrics

    def _publish(self, work: Work, weights: Array) -> None:
        self.weights, self._round = weights, work.round + 1

    def _put(self, work: Work, **outputs: Array) -> Mapping[str, Ref]:
        refs = {name: Ref(f"{work.id}.{name}") for name in outputs}
        self._values.update({refs[name]: value for name, value in outputs.items()})
        return refs
