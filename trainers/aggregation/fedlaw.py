"""FedLAW: shares λ of the clients and one shrinking factor γ, learnt on the server's proxy data each round."""

from __future__ import annotations

from math import log
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal, TypeAlias

from msgspec import Meta

from trainers.aggregation.fedavg import averaged
from trainers.aggregation.fine_tuning import FineTuning
from trainers.aggregation.rule import Cohort, Combined, ProxyBatch, ProxyEpochs, Rule, Served

if TYPE_CHECKING:
    from trainers.training.proxy import Judgement

Learn: TypeAlias = Literal["both", "lambda", "gamma"]
"""Which of the scalars are learnt; the others stay as FedAvg has them."""

SHRUNK = 0.9
"""Of γ: where mixtures are good it stays above, and where none is it stays below."""


class FedLaw(Rule, frozen=True):
    """Shares of the clients and one factor for all, learnt on the proxy set.

    w ← γ·Σᵢ λᵢ·wᵢ, from λᵢ = nᵢ / Σⱼ nⱼ and γ = 1 by Adam on the proxy; nothing is carried over between rounds.
    Guards: weights that are no better on the proxy than FedAvg's give way to FedAvg's. Where accuracy on the proxy
        falls below that of the weights before, by more than chance or while γ is below SHRUNK, λ alone is learnt, and
        what it makes is fine-tuned on the proxy: of few and one-sided clients no mixture is good, and γ shrinks the
        model until the run stalls.
    Exact: zero epochs are FedAvg, bit for bit. Floating-point buffers are averaged by λ, never scaled by γ.
    Metrics: gamma, lambda.CLIENT, proxy_loss_before and proxy_loss_after (FedAvg's, and that of what is kept),
        guarded (1: a guard had its way), clamped (1: γ is at its limit, and not learnt).
    Cost: 20 epochs over 200 samples with a perceptron of 0.2 M parameters and 20 clients, 0.3 s on one core.
    Source: Li, Lin, Shang, Wu 2023, arXiv:2302.10911, appendix and code; γ and λ at one time. Ours adds the limit, the
        guards, the closed form of the gradient and the treatment of buffers.
    """

    uses_proxy: ClassVar[bool] = True

    learn: Annotated[
        Learn, Meta(description="what to learn: the client weights (lambda), the scale (gamma), or both")
    ] = "both"
    lr: Annotated[float, Meta(gt=0, le=1e6, description="Adam's learning rate on the server; the paper uses 0.005")] = (
        0.01
    )
    epochs: ProxyEpochs = 20
    batch_size: ProxyBatch = 128
    limit: Annotated[float, Meta(ge=0, le=100, description="upper bound on the absolute value of ln gamma")] = 0.7
    guard: Annotated[
        bool, Meta(description="fall back to fine-tuning when proxy accuracy drops; false: the published rule")
    ] = True
    fine_tune: Annotated[
        bool, Meta(description="fine-tune on the proxy set in every round; use with learn: lambda")
    ] = False

    def combine(self, cohort: Cohort, proxy: Served) -> Combined:
        from trainers.aggregation.mixture import Mixture, learn_mixture
        from trainers.weights.layout import PARAMETERS

        mean = averaged(cohort)
        samples = [update.weight for update in cohort.updates]
        start = Mixture(1.0, [count / sum(samples) for count in samples])
        if not self.epochs:
            return Combined(mean, {}, start.metrics(cohort))
        models = [update.weights for update in cohort.updates]
        loss_before = proxy.judge(mean).loss
        kept = learnt = learn_mixture(self, cohort, proxy, mean, self.learn)
        weights = kept.of(models)
        judged = proxy.judge(weights)
        fell = self.guard and kept.scale != 1.0 and _fell(judged, proxy.judge(cohort.weights), kept.scale)
        if fell:
            kept = start if self.learn == "gamma" else learn_mixture(self, cohort, proxy, mean, "lambda")
            weights = kept.of(models)
            judged = proxy.judge(weights)
        if not judged.loss < loss_before:
            kept, weights = start, mean
            judged = proxy.judge(weights)
        if (fell or self.fine_tune) and bool(
            (tuned := FineTuning().tuned(weights, proxy))[PARAMETERS].isfinite().all()
        ):
            weights, judged = tuned, proxy.judge(tuned)
        metrics = {
            **kept.metrics(cohort),
            "proxy_loss_before": loss_before,
            "proxy_loss_after": judged.loss,
            "guarded": float(kept is not learnt),
            "clamped": float(abs(log(kept.scale)) > self.limit - 1e-9),
        }
        return Combined(weights, {}, metrics)


def _fell(now: Judgement, before: Judgement, scale: float) -> bool:
    """By more than chance; or at all, with a model that was made smaller."""
    return now.is_below(before) or (scale < SHRUNK and now.accuracy < before.accuracy)
