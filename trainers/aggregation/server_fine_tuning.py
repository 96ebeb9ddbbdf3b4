"""FedAvg followed by fine-tuning on the server's proxy data: the baselines for rules that use proxy data."""

from __future__ import annotations

from math import isfinite
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

from msgspec import Meta

from ripieno.trainers.aggregation.aggregation_rule_interface import (
    AggregationResult,
    Cohort,
    ProxyBatch,
    ProxyData,
    ProxyEpochs,
    Rule,
)
from ripieno.trainers.aggregation.fedavg import average_cohort

if TYPE_CHECKING:
    from ripieno.trainers.tensors.safetensors_encoding import Tensors
    from ripieno.trainers.training.local_training_results import TrainingPlan


class ServerTraining(Rule, frozen=True):
    """Base class of the rules that train FedAvg's model on the proxy set.

    SGD starts from the mean, with fresh optimizer state each round. If it diverges, or if the proxy set lacks a class,
    FedAvg is used.

    Metrics: proxy_loss_before (FedAvg's), proxy_loss_after (the result's) and fine_tuned (the training was kept).
    """

    of_mean: ClassVar[bool] = True
    uses_proxy: ClassVar[bool] = True

    lr: Annotated[float, Meta(gt=0, le=1e6, description="learning rate of SGD on the server")] = 0.01
    momentum: Annotated[float, Meta(ge=0, lt=1, description="momentum of SGD on the server")] = 0.9

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        from ripieno.trainers.training.federated_server_data import is_weighted

        mean = average_cohort(cohort)
        if not self._plan().epochs or (is_weighted(proxy) and proxy.drawn.missing):
            return AggregationResult(mean, {}, {})
        before = proxy.judge(mean).loss
        tuned = self.fine_tune(mean, proxy)
        after = proxy.judge(tuned).loss
        if not isfinite(after):
            tuned, after = mean, before
        metrics = {"proxy_loss_before": before, "proxy_loss_after": after, "fine_tuned": float(tuned is not mean)}
        return AggregationResult(tuned, {}, metrics)

    def fine_tune(self, weights: Tensors, proxy: ProxyData) -> Tensors:
        """Fine-tune weights on the proxy set. The result may not be finite."""
        raise NotImplementedError

    def _plan(self) -> TrainingPlan:
        raise NotImplementedError

    @property
    def _optimizer(self) -> dict[str, Any]:
        return {"name": "sgd", "lr": self.lr, "momentum": self.momentum}


class FineTuning(ServerTraining, frozen=True):
    """FedAvg followed by fine-tuning on the proxy set, for a number of epochs."""

    epochs: ProxyEpochs = 20
    batch_size: ProxyBatch = 128

    def fine_tune(self, weights: Tensors, proxy: ProxyData) -> Tensors:
        return proxy.trained(weights, self.batch_size, self._plan())

    def _plan(self) -> TrainingPlan:
        from ripieno.trainers.training.local_training_results import TrainingPlan

        return TrainingPlan(self.epochs, self._optimizer)


class ServerSteps(ServerTraining, frozen=True):
    """FedAvg followed by a few SGD steps on the proxy set: the baseline for FedLAW."""

    steps: Annotated[
        int,
        Meta(
            ge=0,
            le=1_000_000_000,
            description="SGD steps that the server takes on its own labeled samples (federate.proxy) in each round",
        ),
    ] = 5
    batch_size: ProxyBatch = 128

    def fine_tune(self, weights: Tensors, proxy: ProxyData) -> Tensors:
        from ripieno.trainers.training.federated_server_data import Proxy

        batch_size = proxy.fit_batch_size(self.batch_size) if isinstance(proxy, Proxy) else self.batch_size
        return proxy.trained(weights, batch_size, self._plan())

    def _plan(self) -> TrainingPlan:
        from ripieno.trainers.training.local_training_results import TrainingPlan

        return TrainingPlan(self.steps, self._optimizer, max_steps=self.steps)
