"""The dry run: one batch of every split, for each stage of a spec, with errors attributed to spec keys."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from time import monotonic
from typing import NamedTuple

import torch

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.spaces.trial_score import infer_direction
from ripieno.orchestrator.runs.preflight.check_step_hooks import check_hook_support
from ripieno.orchestrator.runs.preflight.check_task_arguments import check_ranking_by_loss
from ripieno.orchestrator.runs.verb_registry import get_verb
from ripieno.orchestrator.runtime.verb.check_optimizer import find_optimizer_error
from ripieno.orchestrator.runtime.verb.verb_interface import StageDryRun
from ripieno.orchestrator.search.federated.client_metric_choice import choose_client_metric
from ripieno.orchestrator.search.strategy.checkpointed_trial_training import COSTS, SECONDS
from ripieno.orchestrator.spec.multi_stage_specs import UNFINISHED, fill_stage_inputs, preview_stage
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation.multi_stage_rules import infer_output_model
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys, reject
from ripieno.orchestrator.text_formatting import did_you_mean
from ripieno.trainers import Context, Split
from ripieno.trainers.dry_run import DryRunPlan, Finding, FindingTopic, describe_user_error, run_dry_run
from ripieno.trainers.errors import WeightsMismatch
from ripieno.trainers.tasks.task_arguments import TASK_ARGS
from ripieno.trainers.training.pretrained_weight_loading import load_pretrained

TASK: Keys = ("task",)

LOSS = "loss"
"""Default selection metric for a task that has no accuracy."""

BUDGET_S = 5.0
"""Time budget for trying further configurations of a search. The rest fail in their trials, if at all."""


class _Stage(NamedTuple):
    """A stage and its position in the spec. `prefix` is () for the first stage; `task` is the path of its task."""

    spec: Spec
    prefix: Keys
    task: Keys

    def locate(self, *keys: str) -> Keys:
        return (*self.prefix, self.spec.verb, *keys)


def dry_run_stages(spec: Spec, contexts: Mapping[str, Context], gpu: torch.device | None = None) -> Iterator[Violation]:
    """Dry-run all stages, skipping those whose task has already failed. `contexts` is by `Spec.task_key`.

    A stage whose workers have GPUs uses `gpu`. Without one, its exceptions are only logged as warnings.

    Cost: see `trainers.dry_run.dry_run_driver`.
    """
    faulty: set[str] = set()
    for number in range(len(spec.then) + 1):
        stage = preview_stage(spec, number)
        if len(stage.given) != 1 or stage.task in faulty or stage.previous == UNFINISHED:
            continue
        if (planned := get_verb(stage).dry_run(stage)) is None:
            continue
        prefix: Keys = ("then", number - 1) if number else ()
        located = _Stage(stage, prefix, (*prefix, "task") if number and spec.then[number - 1].task else TASK)
        context = contexts[stage.task_key]
        context = context.to(gpu) if gpu and stage.resources.per_worker.gpu else context
        if stage.previous and context.task.previous:
            context.task.previous.model_device = context.device
        found = [*check_hook_support(stage, context.task, located.prefix, located.task)]
        found = found or [*_dry_run_stage(located, planned, context)]
        if number and not found and not faulty:
            found += _check_handover(spec, number, located, contexts)
        yield from found
        if any(violation.paths[0] == located.task for violation in found):
            faulty.add(stage.task)


def _check_handover(spec: Spec, number: int, located: _Stage, contexts: Mapping[str, Context]) -> Iterator[Violation]:
    """Check that a stage with another task can load the previous stage's weights, if their model is known by now."""
    stage, before = located.spec, preview_stage(spec, number - 1)
    if before.task_key == stage.task_key or len(before.given) != 1 or not fill_stage_inputs(spec, number, before):
        return
    if stage.merge and before.task == stage.task:  # it builds each source with that source's Task arguments
        return
    if any(len(earlier.given) != 1 for earlier in spec.then[:number]) or infer_output_model(spec, number - 1) is None:
        return
    source, target = contexts[before.task_key], contexts[stage.task_key]
    with source.randomness():
        model = source.model(before.section.build_arguments)
        try:
            load_pretrained(stage.section.build_arguments, model.layout.to_untied_state(model.weights()), target)
        except Exception as error:  # the user's start() may raise anything
            problem = describe_user_error(error)
            if isinstance(error, WeightsMismatch):
                problem = f"those weights have {error.given}, but the model has {error.expected}"
            why = (
                f"is {stage.task}, whose model cannot load the weights of the previous stage's {before.task}: "
                f"{problem}. Use the same architecture, or override Task.start to select which tensors are loaded."
            )
            yield reject(located.task, why, located.locate("model"))


def _dry_run_stage(stage: _Stage, planned: StageDryRun, context: Context) -> Iterator[Violation]:
    start_s = monotonic()
    plan = replace(planned.plan, chosen_by=frozenset(chosen.metric for _, chosen in planned.metrics))
    plan = replace(plan, registers=bool(stage.spec.section.registered_as), reports_cache=True)
    findings, metrics = run_dry_run(context, plan, stage.spec.determinism)
    yield from (
        _convert_finding(stage, planned, finding)
        for finding in findings
        if _should_report(stage, context, finding, plan)
    )
    split = Split.TRAIN if stage.spec.search and stage.spec.search.folds else Split.VALIDATION
    known = metrics.get(split)
    federate = stage.spec.federate
    clients_validate = federate and federate.own_training and federate.evaluate_clients and not federate.keep_best
    if known is None and not findings and not context.samples(split):
        if clients_validate:
            for found in choose_client_metric(stage.spec, context):
                yield found._replace(paths=(stage.locate("metric"),))
        else:
            known = frozenset()
    yield from (checked := [*_check_metrics(stage, planned, type(context.task).__name__, known)])
    if (search := stage.spec.search) and not findings:
        falls_back = any(each.fallback == LOSS and each.paths[0] == stage.locate("metric") for each in checked)
        if falls_back or LOSS in (search.metric, *search.objectives):
            yield from check_ranking_by_loss(stage.spec, context, plan.model)
    if planned.advise is not None and not findings:
        planned.advise(context)
    for label, plan in planned.extra_plans.items() if not findings else ():
        if monotonic() - start_s > BUDGET_S:
            return
        keys = stage.locate("space")
        for finding in run_dry_run(context, plan, stage.spec.determinism)[0]:
            is_new = finding.about is not FindingTopic.MODEL or TASK_ARGS in label  # `preflight` built the other models
            if is_new and _should_report(stage, context, finding, plan):
                yield Violation((keys, stage.task), f"{format_keys(keys)}: with {label}, {finding.problem}.")


def _check_metrics(stage: _Stage, planned: StageDryRun, task: str, known: frozenset[str] | None) -> Iterator[Violation]:
    """Check the selection metrics against `known`, the validation metrics (empty: no data; None: unavailable)."""
    for keys, chosen in planned.metrics:
        section, metric = (*stage.prefix, *keys), chosen.metric
        if known == frozenset():
            why = (
                f"is {metric}, which needs validation data, but {task}.data(validation) is empty. Make that method "
                "return validation samples."
            )
            yield reject((*section, "metric"), why, stage.task)
        elif known is not None and metric not in known:
            suggestion = did_you_mean(metric, known)
            why = (
                f"is {metric}, which {task}.metrics() does not return{suggestion} Allowed: {', '.join(sorted(known))}."
            )
            error = reject((*section, "metric"), why, stage.task)
            # with `mode: max`, the loss would select the worst model
            uses_loss = "metric" not in chosen.model_fields_set and chosen.mode != "max" and LOSS in known
            yield error._replace(fallback=LOSS) if uses_loss else error
        elif chosen.mode is None and infer_direction(metric) is None:
            why = (
                f"is not set, and the metric's name {metric} does not show whether higher or lower is better. Set it "
                "to max or min."
            )
            yield reject((*section, "mode"), why, (*section, "metric"))
    allowed = (*COSTS, SECONDS, *sorted(known or ()))
    for name in planned.objectives if known is not None else ():
        if name not in allowed:
            why = f"is not a metric that {task}.metrics() returns{did_you_mean(name, allowed)}"
            yield reject(stage.locate("objectives", name), f"{why} Allowed: {', '.join(allowed)}.", stage.task)


def _convert_finding(stage: _Stage, planned: StageDryRun, finding: Finding) -> Violation:
    match finding.about:
        case FindingTopic.TASK:
            keys = stage.task
        case FindingTopic.MODEL:
            keys = stage.locate("model")
        case FindingTopic.FROZEN:
            keys = stage.locate("frozen")
            return Violation((keys, stage.locate("model"), stage.task), f"{format_keys(keys)}: {finding.problem}.")
        case FindingTopic.OPTIMIZER:
            keys = (*stage.prefix, *planned.optimizers[finding.optimizer], "name")
        case FindingTopic.PREDICTIONS | FindingTopic.NEGATIVE_FLIPS | FindingTopic.TOGETHER | FindingTopic.TRAINER:
            keys = stage.locate(finding.about)
            return Violation((keys, stage.task), f"{format_keys(keys)}: {finding.problem}.")
    return Violation((keys, stage.locate("model"), stage.task), f"{format_keys(keys)}: {finding.problem}.")


def _should_report(stage: _Stage, context: Context, finding: Finding, plan: DryRunPlan) -> bool:
    """Return whether a finding stops the run. Optimizer errors that need no model are reported elsewhere."""
    if finding.optimizer and find_optimizer_error(plan.optimizers[finding.optimizer]):
        return False
    if finding.raised and stage.spec.resources.per_worker.gpu and context.device.type == "cpu":
        Warn.DELAYED.log(
            "warning: on the CPU, %s. The dry run (a short test before training) had no GPU and the error may not "
            "occur on one, so the run starts anyway.",
            finding.problem,
        )
        return False
    return True
