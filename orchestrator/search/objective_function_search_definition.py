"""The `search` verb for a function or command."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from math import inf, prod
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.engine.core.messages import GIVEN, Ref
from ripieno.orchestrator.engine.core.objective_function_trial_requests import PICKLE
from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runtime.result_files.result_writer_interface import Pairs
from ripieno.orchestrator.runtime.strategy.progress_bar_goal import Goal
from ripieno.orchestrator.runtime.verb.run_profile import RunProfile
from ripieno.orchestrator.runtime.verb.unsaved_work import UnsavedTrials
from ripieno.orchestrator.runtime.verb.verb_interface import Verb
from ripieno.orchestrator.search.earlier_search import RESOLVED_KEYS, build_scope, count_trials, resolve_earlier_search
from ripieno.orchestrator.search.ended_trials import watch_trials
from ripieno.orchestrator.search.methods.full_budget_searcher import FullBudgetSearcher
from ripieno.orchestrator.search.methods.pruners import HalvingPruner, MedianPruner, Pruner
from ripieno.orchestrator.search.methods.samplers import SAMPLERS
from ripieno.orchestrator.search.methods.searcher_adapter import adapt_searcher
from ripieno.orchestrator.search.methods.searcher_interface import Searcher
from ripieno.orchestrator.search.methods.searchers.asha_and_hyperband import plan_brackets
from ripieno.orchestrator.search.methods.trial_resources import TrialResources
from ripieno.orchestrator.search.objective_function_search_results import (
    RESULT_MODULES,
    describe_sweep_seed,
    list_warnings,
    write_objective_results,
)
from ripieno.orchestrator.search.objective_validation import check_objective_search, validate_objective_search
from ripieno.orchestrator.search.strategy.advised_search import AdvisedTrials
from ripieno.orchestrator.search.strategy.objective_function_search import ObjectiveTrials
from ripieno.orchestrator.search.strategy.objective_search_state import ObjectiveSearchSettings
from ripieno.orchestrator.search.strategy.optuna_objective_study import OptunaStudy, SequenceSettings
from ripieno.orchestrator.search.strategy.search_steering import PLANNED_TRIALS
from ripieno.orchestrator.search.trial_settings_and_results import get_search_section
from ripieno.orchestrator.search.trials.advisor_handover import ADVISOR, current_handover
from ripieno.orchestrator.search.trials.objective_pickling import dump_bytes
from ripieno.orchestrator.search.trials.wandb_agent import get_mode
from ripieno.orchestrator.search.verb_definition import (
    build_limits,
    build_searcher,
    describe_space,
    describe_trial_count,
    limit_goal,
)
from ripieno.orchestrator.spec import Search, Spec
from ripieno.orchestrator.text_formatting import format_count, format_task
from ripieno.orchestrator.train.backup_workers.fixed_backup_workers import First

if TYPE_CHECKING:
    from ripieno.cluster.launchers import Member
    from ripieno.cluster.worker_connections import SessionCredentials
    from ripieno.orchestrator.engine.journal.records import Started


def _build_strategy(spec: Spec) -> ObjectiveTrials:
    search, per_worker = get_search_section(spec), spec.resources.per_worker
    share = search.trial_resources
    top, seeds = search.retraining
    settings = ObjectiveSearchSettings(
        search.metric,
        search.direction,
        search.objectives,
        search.max_step,
        inputs={PICKLE: Ref(GIVEN + PICKLE)} if search.pickled else {},
        per_worker=search.trials_per_worker,
        resources=TrialResources(share.cpu, share.gpu, per_worker.cpu, per_worker.gpu) if share else None,
        timeout_s=spec.times.hard_deadline_s,
        keep=search.keep,
        needs_checkpoints=search.method.name == "pbt",
        multiples=search.wandb.q if search.wandb else {},
        target=search.wandb.target if search.wandb else None,
        top=top,
        seeds=[(spec.seed + 1 + number) % 2**32 for number in range(seeds)],  # NumPy takes no larger ones
        **build_limits(spec),
    )
    if search.advisor:
        return AdvisedTrials(settings, is_optuna=search.advisor == "optuna")
    pruner, first = _build_pruner(search), len(settings.earlier)
    if search.is_optuna:
        options = search.method.options.model_dump(include={"startup", "candidates", "population"})
        sampler = {"name": search.sampler, **options}
        sequence = _build_sequence_settings(search)
        study = OptunaStudy(build_scope(spec), sampler, search.direction, search.objectives, first, sequence)
        return ObjectiveTrials(settings, study, None if sequence.median_pruner else pruner)
    searcher = build_searcher(spec) if pruner is None or search.method.name == "grid" else _build_sampler(spec)
    return ObjectiveTrials(settings, adapt_searcher(searcher, first), pruner)


def _build_sequence_settings(search: Search) -> SequenceSettings:
    median_pruner = None
    if search.method.name == "median" and not search.optuna_sampler:
        interval = max(1, round(_find_median_interval(search)))
        median_pruner = {"n_startup_trials": search.method.options.compared, "interval_steps": interval}
    is_sequential = search.max_worker_count * search.trials_per_worker == 1
    return SequenceSettings(search.metric, is_sequential, bool(search.optuna_sampler), median_pruner)


def _find_median_interval(search: Search) -> float:
    return float(search.method.options.interval or (search.max_step / 10 if search.max_step < inf else 1.0))


def _build_pruner(search: Search) -> Pruner | None:
    """Return the stopping rule of a method that would pause and resume the trials of a Task."""
    options, steps = search.method.options, search.max_step
    match search.method.name:
        case "asha":
            first = options.first or (steps / options.eta**2 if steps < inf else 1.0)
            return HalvingPruner(options.eta, [first], [1.0], steps)
        case "grid" if search.wandb and (early := search.wandb.early_terminate):
            return HalvingPruner(early.eta, [early.first], [1.0], steps)
        case "hyperband":
            return HalvingPruner(options.eta, *plan_brackets(steps, options.eta, options.brackets), steps)
        case "median":
            return MedianPruner(_find_median_interval(search), options.compared, steps)
    return None


def _build_sampler(spec: Spec) -> Searcher:
    options = get_search_section(spec).method.options
    model_based = options.propose not in ("evenly", "sobol")
    return FullBudgetSearcher(build_scope(spec), SAMPLERS[options.propose](options.startup), model_based=model_based)


def _read_pickle(spec: Spec) -> Mapping[str, bytes]:
    search = get_search_section(spec)
    if not search.pickled:
        return {}
    inputs = {PICKLE: Path(str(search.objective)).read_bytes()}
    if search.advisor and (handover := current_handover.get()):
        inputs[ADVISOR] = dump_bytes(handover.advisor)
    return inputs


def _get_goal(spec: Spec) -> Goal:
    search = get_search_section(spec)
    shown, trials = ("stopped_early", "failed", f"best_{search.metric}"), count_trials(search, build_scope(spec))
    trials += prod(search.retraining)
    return limit_goal(
        spec,
        Goal("trials", trials, "trials", "finishing the last trials", shown, rounds=False, total_metric=PLANNED_TRIALS),
    )


def _describe(spec: Spec) -> Pairs:
    search = get_search_section(spec)
    command = sanitize_text(redact_credentials(shlex.join(search.command or ())), 1000)
    steps = f" of {format_count(search.epochs, 'steps')}" if search.max_step < inf else ""
    criterion = f"{'highest' if search.direction == 'max' else 'lowest'} {search.metric}"
    top, seeds = search.retraining
    return [
        ("command", command) if command else ("objective", format_task(spec.model_dump())),
        ("workers", f"{search.workers}"),
        ("search", f"{search.optuna_sampler or search.advisor or search.method}, {describe_trial_count(spec, steps)}"),
        ("chosen by", criterion if search.has_metric else "nothing, because the sweep has no metric"),
        *describe_space(search),
        *([("confirmation", f"the best {top} on {seeds} seeds each")] if top else []),
        *_describe_sweep(spec),
    ]


def _describe_sweep(spec: Spec) -> Iterator[tuple[str, str]]:
    search = get_search_section(spec)
    if (sweep := search.wandb) is None:
        return
    for name, multiple in sweep.q.items():
        yield "", f"{name} is rounded to multiples of {multiple:g}"
    if early := sweep.early_terminate:
        yield "early stopping", f"asha (first {early.first:g}, eta {early.eta:g})"
    if sweep.target is not None:
        yield "target", f"the search ends once a trial finishes with {search.metric} {sweep.target:g} or better"
    yield "W&B", f"the program gets wandb.config and reports by wandb.log; its runs are {get_mode()}"
    yield from describe_sweep_seed(spec)


def _plan_dry_run(spec: Spec) -> NoReturn:
    raise AssertionError("bug in Ripieno: a search over a function or command has no dry run")


def _build_profile(spec: Spec) -> RunProfile:
    return RunProfile(
        scaling=0.75,  # trials may take hours, so it cannot wait for a measurement; below 1, searches share a pool
        has_independent_workers=True,
        requests_nodes=True,
        saves_on_stop=False,
        is_resume_certain=False,
        make_meter=UnsavedTrials,
        loses="what its running trials have done since their last checkpoints",
        remedy="Let long trials save checkpoints, and load them when they start",
    )


def _describe_method(spec: Spec, outcome: Outcome) -> str:
    search = get_search_section(spec)
    return f"search {search.optuna_sampler or search.advisor or search.method.name}"


def _describe_workers(started: Started, spec: Spec, endpoint: SessionCredentials) -> Iterator[Member]:
    from ripieno.orchestrator.search.trial_workers import describe_trial_workers  # imports gRPC

    return describe_trial_workers(started, spec, endpoint)


OBJECTIVE_SEARCH = Verb(
    strategy=_build_strategy,
    quorum=lambda spec: First(),
    goal=_get_goal,
    plan=lambda spec, local: (),
    describe=_describe,
    load_inputs=_read_pickle,
    results=write_objective_results,
    resolved=resolve_earlier_search,
    resolved_keys=RESOLVED_KEYS,
    members=_describe_workers,
    children=watch_trials,
    result_modules=RESULT_MODULES,
    warnings=list_warnings,
    profile=_build_profile,
    describe_method=_describe_method,
    validate=validate_objective_search,
    preflight=lambda spec, context: check_objective_search(spec),
    dry_run=_plan_dry_run,
)
