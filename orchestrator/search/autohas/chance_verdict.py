"""The verdict on whether the scores that guided an AutoHAS search were better than chance."""

from __future__ import annotations

from math import sqrt
from typing import Literal, NamedTuple

from ripieno.orchestrator.search.strategy.chance_check import ChanceCheck
from ripieno.orchestrator.search.strategy.checkpointed_trial_training import TrialPlan

MIN_SHARE = 0.2  # of the retrained model's gain over chance, which its supernet must reach


class Verdict(NamedTuple):
    """The value of the tag `ripieno.above_chance`, and its explanation for the summary."""

    above_chance: Literal["true", "false", "unknown"]
    text: str


def judge_against_chance(check: ChanceCheck, plan: TrialPlan, retrained: float, *, is_supernet: bool) -> Verdict:
    """Judge a finished check. `retrained` is the chosen configuration's metric after training from scratch.

    The verdict is "false" only if noise cannot explain it: even the highest plausible gain over chance is negligible
    beside the retrained model's, or that model is no better than chance either.
    """
    if not check.metrics or "chance" not in check.metrics:
        reason = check.failure or (
            "the check needs 64 validation samples, and a metric that compares the model's output tensor or logits "
            "with targets"
        )
        return Verdict("unknown", f"not measured: {reason}")
    score = check.metrics["score"]
    chance = check.metrics["chance"]
    where = "in the supernet" if is_supernet else "after a short run"
    comparison = f"the most likely configuration has {plan.metric} {score:.4g} {where}, and {chance:.4g} by chance"
    gain = plan.score(score) - plan.score(chance)
    attainable = plan.score(retrained) - plan.score(chance)
    margin = check.metrics.get("margin", 0.0)
    is_negligible = gain + margin < MIN_SHARE * attainable
    if check.metrics["significant"] and not (is_supernet and is_negligible):
        return Verdict("true", comparison)
    if not is_negligible and attainable > sqrt(2) * margin:  # the difference of two measurements
        return Verdict("unknown", f"{comparison}, on too few validation samples to tell them apart")
    subject = "the supernet" if is_supernet else "the short runs"
    option = "trainings" if is_supernet else "steps"
    return Verdict(
        "false",
        f"{subject} learned little or nothing, so the choice is arbitrary: "
        f"{comparison}. Check the labels and the learning rate, set search.clip_norm against loss spikes, raise "
        f"search.method.autohas.{option}, or set search.method to asha",
    )
