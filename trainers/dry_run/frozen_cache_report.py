"""The dry run's note on which frozen blocks a run computes once, or what prevents that."""

from __future__ import annotations

from typing import Any

from ripieno._shared.warning_kinds import Warn
from ripieno.trainers.dry_run.input_and_report_types import DryRunPlan
from ripieno.trainers.dry_run.state_dict_completeness import ModelPair
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.training.frozen_cache.cached_passes import Reuse
from ripieno.trainers.training.worker_context import Context


def report_frozen_cache(context: Context, plan: DryRunPlan, pair: ModelPair) -> None:
    """Log the decisions that the workers will come to for this model."""
    cache, module = context.frozen_cache, pair.used.module
    if not cache.may_apply(context, module):
        return
    pair.used.load(pair.first)
    decisions = {"training": cache.decide_training(context, module, Split.TRAIN, plan.precision)}

    def compute_metrics(size: int, batch: Any) -> Any:
        return context.task._bind_split(Split.VALIDATION).metrics(module, batch)

    if context.samples(Split.VALIDATION):
        with context.evaluation_mode():
            module.eval()
            decisions["validation"] = cache.decide(
                context, module, Split.VALIDATION, "metrics", compute_metrics, by_row=False
            )
    for use, decision in decisions.items():
        Warn.SLOWER.log("note: %s %s.", use, _describe(decision))


def _describe(decision: Reuse | str) -> str:
    if isinstance(decision, str):
        return f"does not cache the frozen blocks, because {decision}"
    found = decision.admitted
    return (
        f"computes the frozen blocks {found.blocks} once for each sample. They are {found.share:.0%} of a forward "
        f"pass, and their outputs take about {found.size_bytes / 1e9:.2g} GB"
    )
