"""The `autohas` method of the `search` verb."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING

from ripieno.orchestrator.engine.core.engine_interfaces import Quorum
from ripieno.orchestrator.engine.spaces.space_discretization import Category, discretize
from ripieno.orchestrator.engine.spaces.space_parsing import read_space
from ripieno.orchestrator.records.summary.run_outcome_types import SUBJECT_ROW
from ripieno.orchestrator.runtime.result_files.result_writer_interface import FinishedRun, Pairs, Results
from ripieno.orchestrator.runtime.strategy.progress_bar_goal import Goal
from ripieno.orchestrator.search.autohas.autohas_cost_estimate import estimate_short_runs
from ripieno.orchestrator.search.autohas.strategy.autohas import Autohas, AutohasSettings, Weights
from ripieno.orchestrator.search.autohas.strategy.model_cost_limits import ModelCosts
from ripieno.orchestrator.search.autohas.strategy.supernet_search import SupernetSearch
from ripieno.orchestrator.search.methods.autohas_policy import PolicySettings
from ripieno.orchestrator.search.strategy.best_configuration_selection import FinalSelectionSettings
from ripieno.orchestrator.search.trial_settings_and_results import (
    Method,
    build_trial_rows,
    build_trial_settings,
    format_config,
    format_objective,
    get_search_section,
    write_trials,
)
from ripieno.orchestrator.spec import Search, Spec
from ripieno.orchestrator.spec.autohas_options import AutohasOptions
from ripieno.trainers.tasks.dataset_splits import Split

if TYPE_CHECKING:
    from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask

MIN_CANDIDATES = 4  # with fewer candidates per update, the leave-one-out baseline is too noisy
VALIDATION_SAMPLES = 256
MIN_COMPARED = 5  # minimum number of retrained configurations for reporting their rank correlation


def get_options(search: Search) -> AutohasOptions:
    assert search.autohas is not None
    return search.autohas


def _list_decisions(search: Search) -> tuple[Category, ...]:
    space, _ = read_space(search.space)
    return discretize(space, get_options(search).values)


def _count_candidates(search: Search) -> int:
    return get_options(search).candidates or max(MIN_CANDIDATES, search.max_worker_count)


def _resolve_weights(search: Search) -> Weights:
    return get_options(search).resolve_weights(_list_decisions(search))


def _count_warm_up_rounds(search: Search) -> int:
    options, weights = get_options(search), _resolve_weights(search)
    if weights == "fresh":
        return 0
    quarter = options.updates // 4 if weights == "kept" else 0
    return quarter if options.warm_up is None else options.warm_up


def build_settings(spec: Spec) -> AutohasSettings:
    """Build the settings of a search with short runs, of which a supernet search takes a part."""
    search = get_search_section(spec)
    options, confirm = get_options(search), search.confirm
    assert confirm is not None
    policy = PolicySettings(
        learning_rate=options.learning_rate or PolicySettings().learning_rate,
        beta1=options.momentum,
        baseline=options.baseline,
        entropy=options.entropy,
        floor=options.floor,
    )
    plan = replace(
        build_trial_settings(spec), objectives=dict.fromkeys(options.cost.targets if options.cost else (), "min")
    )
    cost = options.cost
    return AutohasSettings(
        decisions=_list_decisions(search),
        seed=spec.seed,
        final=FinalSelectionSettings(
            plan,
            confirm.top,
            confirm.seeds,
            search.epochs,
            search.keep,
        ),
        policy=policy,
        candidates=_count_candidates(search),
        updates=options.updates,
        steps=options.steps,
        validation=options.validation_samples or VALIDATION_SAMPLES,
        weights=_resolve_weights(search),
        renew=options.renew,
        share_steps=options.share_steps,
        group_by=tuple(options.group_by),
        warm_up=_count_warm_up_rounds(search),
        confident=options.confident,
        late=options.late,
        costs=ModelCosts(cost.targets, cost.weight, cost.limit, cost.min_share or 0.0) if cost else ModelCosts(),
        on_workers=spec.passes_on_workers,
    )


def _build_quorum(spec: Spec) -> Quorum:
    return get_options(get_search_section(spec)).quorum.policy()


def _get_goal(spec: Spec) -> Goal:
    next_phase = "retraining the best configurations"
    return Goal(
        "update", get_options(get_search_section(spec)).updates, "updates", next_phase, extra_metrics=("confidence",)
    )


def describe_short_runs_cost(spec: Spec, train: int, validation: int) -> str:
    """Describe the cost of a search with short runs, given the sizes of the splits."""
    estimate = estimate_short_runs(get_search_section(spec), build_settings(spec), train, validation)
    return f"up to {estimate.describe()}"


def _plan(spec: Spec, local: LocalTask) -> Pairs:
    samples = local.samples(Split.TRAIN)
    return [
        ("data", f"{samples:,} samples"),
        ("cost", describe_short_runs_cost(spec, samples, local.samples(Split.VALIDATION))),
    ]


def _describe(spec: Spec) -> str:
    search = get_search_section(spec)
    options = get_options(search)
    tries = f"{options.updates} updates of {_count_candidates(search)} candidates, {options.steps} steps each"
    groups = f" for each {' and '.join(options.group_by)}" if options.group_by else ""
    return f" ({tries}, weights {_resolve_weights(search)}{groups}, quorum {options.quorum})"


def _write_results(finished: FinishedRun) -> Results:
    autohas = finished.strategy
    assert isinstance(autohas, Autohas)
    early_note = f" (stopped early: one configuration exceeded probability {autohas.settings.confident:.0%})"
    return write_results(finished, autohas, early_note if autohas.updates < autohas.settings.updates else "")


def write_results(
    finished: FinishedRun, autohas: Autohas | SupernetSearch, updates_note: str, continues: bool = False
) -> Results:
    """Write the tables and plots of either variant, and return its summary. `continues`: nothing was retrained."""
    from ripieno.orchestrator.search.autohas.autohas_policy_report import (  # imports matplotlib
        compute_rank_agreement,
        write_policy,
    )

    search, plan = get_search_section(finished.spec), autohas.settings.final.plan
    rows = build_trial_rows(autohas.table, search.keep, plan)
    kept = write_trials(finished, autohas.table, rows, autohas.final_selection.chosen)
    write_policy(finished.history(), finished.files.results)
    ranking = autohas.final_selection.confirmation.ranking()
    best = ranking[0]
    runs = len(rows) // len(autohas.final_selection.confirmation.configs)
    tags = {"ripieno.chosen": json.dumps(best.config), "ripieno.chosen_trial": str(autohas.final_selection.chosen)}
    tags |= kept.tags
    compared = []
    if len(ranking) >= MIN_COMPARED:
        tau = compute_rank_agreement([ranked.candidate for ranked in ranking])
        tags["ripieno.kendall_tau"] = f"{tau:.3f}"
        compared.append(
            (
                "agreement",
                f"Kendall's tau is {tau:.2f} between the ranks of {len(ranking)} configurations before and after "
                "their full training (1 means the same order)",
            )
        )
    if (samples := autohas.validation_samples) > autohas.settings.validation:
        compared.append(
            (
                "validation",
                f"validation_samples was raised to {samples:,}, because {plan.metric} could not be computed on fewer "
                "samples",
            )
        )
    if verdict := autohas.judge_choice(plan):
        tags["ripieno.above_chance"] = verdict.above_chance
        compared.append(("chance level", verdict.text))
    costs = autohas.table.trials[autohas.final_selection.chosen].others
    goal = "limit" if autohas.settings.costs.limit else "target"
    target_rows = [
        ("", f"{name} {format_objective(costs[name])}, {goal} {format_objective(target)}")
        for name, target in autohas.settings.costs.targets.items()
    ]
    trained = f"mean of {runs} runs" if runs > 1 else "trained"
    origin = "the shared weights" if continues else "scratch"
    summary = [
        (SUBJECT_ROW, "the chosen configuration" + (f" (the best of {runs} runs)" if runs > 1 else "")),
        (
            "policy",
            f"{autohas.updates} updates{updates_note}, which cost as much as {autohas.cost_steps:,.0f} training steps",
        ),
        (
            "chosen",
            f"validation {plan.metric} {plan.to_metric(best.score):.4g}, {trained} from {origin}",
        ),
        ("", format_config(best.config)),
        *target_rows,
        *compared,
    ]
    return Results(children=kept.children, tags=tags, rows=[*summary, *kept.rows])


AUTOHAS = Method(lambda spec: Autohas(build_settings(spec)), _build_quorum, _get_goal, _plan, _describe, _write_results)
