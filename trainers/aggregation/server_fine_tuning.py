"""FedAvg followed by fine-tuning on the server's proxy data: the baseline for rules that use proxy data."""

from __future__ import annotations

from math import isfinite
from typing import TYPE_CHECKING, Annotated, ClassVar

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


class FineTuning(Rule, frozen=True):
    """FedAvg followed by fine-tuning on the proxy set: the baseline for FedLAW.

    SGD starts from the mean, with fresh optimizer state each round. If it diverges, or if the proxy set lacks a class,
    FedAvg is used.

    Metrics: proxy_loss_before (FedAvg's) and proxy_loss_after (the result's).
    """

    of_mean: ClassVar[bool] = True
    uses_proxy: ClassVar[bool] = True

    lr: Annotated[float, Meta(gt=0, le=1e6, description="learning rate of SGD on the server")] = 0.01
    momentum: Annotated[float, Meta(ge=0, lt=1, description="momentum of SGD on the server")] = 0.9
    epochs: ProxyEpochs = 20
    batch_size: ProxyBatch = 128

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        from ripieno.trainers.training.federated_server_data import is_weighted

        mean = average_cohort(cohort)
        if not self.epochs or (is_weighted(proxy) and proxy.drawn.missing):
            return AggregationResult(mean, {}, {})
        before = proxy.judge(mean).loss
        tuned = self.fine_tune(mean, proxy)
        after = proxy.judge(tuned).loss
        if not isfinite(after):
            tuned, after = mean, before
        return AggregationResult(tuned, {}, {"proxy_loss_before": before, "proxy_loss_after": after})

    def fine_tune(self, weights: Tensors, proxy: ProxyData) -> Tensors:
        """Fine-tune weights on the proxy set. The result may not be finite."""
        from ripieno.trainers.training.local_training_results import TrainingPlan

        optimizer = {"name": "sgd", "lr": self.lr, "momentum": self.momentum}
        return proxy.trained(weights, self.batch_size, TrainingPlan(self.epochs, optimizer))
