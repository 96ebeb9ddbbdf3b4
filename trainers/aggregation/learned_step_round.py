"""One round of the rule `learned_step`.

The proxy set is dealt into two fixed, stratified halves. The server trains on the first. The second only sets K + 2
numbers per round for K clients, so it stays a fair judge.

1. Learn λ and β on the second half.
2. From that model, take SGD steps on the first half. Unless they did not lower that half's loss, t is their change
   minus c, the moving average of the earlier changes.
3. Learn λ, β and τ on the second half. FedAvg's model stays if it has the lower penalized loss there.

The same samples pull the same way in every round. That part of the training would add up until the model has overfitted
them, which the check of one round cannot see. c removes it, and leaves the part that repairs this round's clients.

BatchNorm layers use each batch's statistics in these passes, because the clients' running statistics do not fit a
model beyond their mean. For the same reason, the result gets new statistics from the proxy set.
"""

from __future__ import annotations

from dataclasses import replace
from math import isfinite
from statistics import fmean
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from ripieno.trainers.aggregation.aggregation_rule_interface import AggregationResult, Cohort
from ripieno.trainers.aggregation.fedavg import average_cohort
from ripieno.trainers.aggregation.fedlaw_weight_optimization import ProxyObjective
from ripieno.trainers.aggregation.learned_step_coefficients import RelativeLoss, StepCombination, widen
from ripieno.trainers.aggregation.learned_step_state import History, choose_max_beta
from ripieno.trainers.optimizing.merge_coefficient_learning import CoefficientSettings, iter_coefficients
from ripieno.trainers.tensors.deterministic_sums import squared_norm
from ripieno.trainers.tensors.kept_values import copy_joined
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.federated_server_data import FOLDS, Proxy, is_weighted
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

if TYPE_CHECKING:
    from ripieno.trainers.aggregation.learned_step import LearnedStep

MOMENTUM = "momentum"  # the tensor of the server's state that holds m
MEAN_CHANGE = "mean_change"  # and the one that holds c
MEAN_CHANGE_RATE = 0.1
COEFFICIENT_LR = 0.3
SGD_MOMENTUM = 0.9
POLYAK_FRACTION = 0.25


def take_learned_step(rule: LearnedStep, cohort: Cohort, proxy: Proxy) -> AggregationResult:
    """Return the round's model and state, with the metrics that `LearnedStep` lists."""
    fedavg = average_cohort(cohort)
    if rule.steps and len(proxy.drawn.indices) < 2 * FOLDS:
        return _keep_fedavg(cohort, fedavg, proxy_too_small=1.0)
    if not rule.steps or (is_weighted(proxy) and proxy.drawn.missing):
        return _keep_fedavg(cohort, fedavg)
    buffers: Tensors = {name: tensor for name, tensor in fedavg.items() if name != PARAMETERS}
    if not fedavg[PARAMETERS].is_cpu:  # each pass loads them
        buffers = copy_joined(buffers, fedavg[PARAMETERS].device)
        fedavg = {**fedavg, **buffers}
    training, judging = replace(proxy, uses_batch_statistics=True).halve()
    before = judging.compute_loss(fedavg)
    if not isfinite(before):
        return _keep_fedavg(cohort, fedavg, proxy_not_finite=1.0)

    history = History.load(cohort.state, before)
    judge = RelativeLoss(ProxyObjective(judging, buffers), len(judging.drawn.indices), history.loss_floor)
    prior_beta, max_beta = history.choose_prior_beta(judge.samples), choose_max_beta(judge.samples)
    step = StepCombination(cohort, cohort.state.get(MOMENTUM), prior_beta, max_beta)
    scalars = _learn(rule, step, judge, judging)
    change, lr = _train(rule, step.combine(scalars), buffers, training) if rule.training_steps else (None, 0.0)
    state = {name: tensor for name, tensor in cohort.state.items() if name == MEAN_CHANGE}
    if change is not None:
        mean_change = state[MEAN_CHANGE] if state else torch.zeros_like(change)
        state[MEAN_CHANGE] = mean_change.lerp(change, MEAN_CHANGE_RATE)
        step = replace(step, training=change.sub_(mean_change))
        scalars = _learn(rule, step, judge, judging)

    weights: Tensors = {PARAMETERS: step.combine(scalars), **buffers}
    after = judging.compute_loss(weights)
    price = step.compute_penalty(scalars) - step.compute_penalty(step.make_fedavg())
    is_kept = judge.compute_gain(before, after) > price
    if is_kept:
        weights = proxy.estimate_statistics(weights, rule.batch_size)
    else:
        weights, scalars, after = fedavg, step.make_fedavg(), before
    if not cohort.has_server_optimizer:
        state[MOMENTUM] = step.compute_momentum(scalars)
    metrics = {
        **_describe_step(step, scalars, is_kept=is_kept),
        "server_lr": lr,
        "proxy_loss_before": before,
        "proxy_loss_after": after,
        **({"proxy_rebalanced": 1.0} if proxy.changes_class_shares else {}),
    }
    return AggregationResult(weights, {**history.record_loss(after).to_tensors(), **state}, metrics)


def _keep_fedavg(cohort: Cohort, fedavg: Tensors, **flags: float) -> AggregationResult:
    """Return FedAvg's model for a proxy set that cannot judge, and drop the state."""
    step = StepCombination(cohort)
    return AggregationResult(fedavg, {}, {**_describe_step(step, step.make_fedavg(), is_kept=False), **flags})


def _learn(rule: LearnedStep, step: StepCombination, judge: RelativeLoss, samples: Proxy) -> Tensor:
    """Return the scalars after Adam's steps, or after the last one with a finite loss."""
    settings = CoefficientSettings(lr=COEFFICIENT_LR, decay_steps=rule.steps)
    batches = samples.iter_stratified_batches(rule.batch_size, rule.steps)
    scalars = step.start()
    for learned in iter_coefficients(step, judge, batches, settings):
        scalars = scalars if learned is None else learned
    return scalars


def _train(rule: LearnedStep, start: Tensor, buffers: Tensors, samples: Proxy) -> tuple[Tensor | None, float]:
    """Take SGD steps with momentum. Return their change, or None unless it lowers the loss, and their mean rate.

    No rate exceeds a fraction of Polyak's step size, loss / |gradient|². Large inputs or a large loss would otherwise
    inflate the weights, even where the loss falls.
    """
    objective = ProxyObjective(samples, buffers)
    change = widen(torch.zeros_like(start))
    velocity = torch.zeros_like(change)
    rates = []
    for batch in samples.iter_stratified_batches(rule.batch_size, rule.training_steps):
        loss, gradient = objective.loss_and_gradient((start + change).to(start.dtype), batch)
        norm2 = squared_norm(gradient)
        if not isfinite(loss + norm2):
            return None, 0.0
        rates.append(min(rule.lr, POLYAK_FRACTION * abs(loss) / norm2) if norm2 else rule.lr)
        change.sub_(velocity.mul_(SGD_MOMENTUM).add_(gradient, alpha=rates[-1]))
    has_helped = objective.score((start + change).to(start.dtype)) < objective.score(start)
    return (change if has_helped else None), fmean(rates)


def _describe_step(step: StepCombination, scalars: Tensor, *, is_kept: bool) -> dict[str, float]:
    """Return the coefficients and flags."""
    shares = zip(step.cohort.updates, step.compute_shares(scalars).tolist(), strict=True)
    beta, tau = scalars[-2:].tolist()
    named = {f"lambda.{update.client}": share for update, share in shares}
    flags = {"fine_tuned": float(tau > 0), "fedlaw_kept": float(is_kept), "guarded": float(not is_kept), "clamped": 0.0}
    return {**named, "server_beta": beta, "server_tau": tau, "gamma": 1.0, **flags}
