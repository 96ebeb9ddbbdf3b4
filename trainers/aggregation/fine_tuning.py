"""FedAvg, and then ordinary training on the server's proxy data: the control for everything that learns from it."""

from __future__ import annotations

from math import isfinite
from typing import TYPE_CHECKING, Annotated, ClassVar

from msgspec import Meta

from trainers.aggregation.fedavg import averaged
from trainers.aggregation.rule import Cohort, Combined, ProxyBatch, ProxyEpochs, Rule, Served

if TYPE_CHECKING:
    from trainers.numbers.tensors import Tensors


class FineTuning(Rule, frozen=True):
    """The mean, and then ordinary training on the proxy set: the control for FedLAW.

    SGD from the mean on, without memory of earlier rounds.
    Guard: weights that are not finite give way to FedAvg's.
    Metrics: proxy_loss_before and proxy_loss_after (FedAvg's, and that of what is kept).
    """

    of_mean: ClassVar[bool] = True
    uses_proxy: ClassVar[bool] = True

    lr: Annotated[float, Meta(gt=0, le=1e6, description="learning rate of SGD on the server")] = 0.01
    momentum: Annotated[float, Meta(ge=0, lt=1, description="momentum of SGD on the server")] = 0.9
    epochs: ProxyEpochs = 20
    batch_size: ProxyBatch = 128

    def combine(self, cohort: Cohort, proxy: Served) -> Combined:
        mean = averaged(cohort)
        if not self.epochs:
            return Combined(mean, {}, {})
        before = proxy.judge(mean).loss
        tuned = self.tuned(mean, proxy)
        after = proxy.judge(tuned).loss
        if not isfinite(after):
            tuned, after = mean, before
        return Combined(tuned, {}, {"proxy_loss_before": before, "proxy_loss_after": after})

    def tuned(self, weights: Tensors, proxy: Served) -> Tensors:
        """These weights after the training, whatever came of it."""
        from trainers.training.local_training import Plan

        optimizer = {"name": "sgd", "lr": self.lr, "momentum": self.momentum}
        return proxy.trained(weights, self.batch_size, Plan(self.epochs, optimizer))
