"""The `search` verb for a function or command."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.core.event_and_action_types import GIVEN, Ref
from ripieno.orchestrator.quorum import First
from ripieno.orchestrator.result_files.result_writer_interface import Pairs
from ripieno.orchestrator.searching.duplicate_trial_avoidance import Proposals, sample_uniform
from ripieno.orchestrator.searching.full_budget_searcher import FullBudgetSearcher
from ripieno.orchestrator.searching.pruners import HalvingPruner, MedianPruner, Pruner
from ripieno.orchestrator.searching.samplers import SAMPLERS
from ripieno.orchestrator.searching.searcher_interface import Searcher
from ripieno.orchestrator.searching.searchers.asha_and_hyperband import plan_brackets
from ripieno.orchestrator.searching.trial_resources import TrialResources
from ripieno.orchestrator.spec import Search, Spec
from ripieno.orchestrator.storage.uris import redact_credentials
from ripieno.orchestrator.strategies.progress_bar_goal import Goal
from ripieno.orchestrator.text_formatting import format_count, format_task
from ripieno.orchestrator.verbs.common.verb_interface import Verb
from ripieno.orchestrator.verbs.search.objective_function_search_results import (
    build_objective_tables,
    write_objective_results,
)
from ripieno.orchestrator.verbs.search.objective_validation import check_objective_search, validate_objective_search
from ripieno.orchestrator.verbs.search.strategy.objective_function_search import (
    ObjectiveSearchSettings,
    ObjectiveTrials,
)
from ripieno.orchestrator.verbs.search.trial_settings_and_results import get_search_section
from ripieno.orchestrator.verbs.search.verb_definition import (
    build_scope,
    build_searcher,
    describe_space,
    resolve_warm_start,
)

if TYPE_CHECKING:
    from ripieno.trainers import Tensors

PICKLE = "objective"
"""Name of the run's input that holds a pickled function, and of its one tensor."""


def _build_strategy(spec: Spec) -> ObjectiveTrials:
    search, per_worker = get_search_section(spec), spec.resources.per_worker
    share = search.trial_resources
    settings = ObjectiveSearchSettings(
        search.metric,
        search.direction,
        search.objectives,
        search.max_step,
        inputs={PICKLE: Ref(GIVEN + PICKLE)} if search.pickled else {},
        per_worker=search.trials_per_worker,
        resources=TrialResources(share.cpu, share.gpu, per_worker.cpu, per_worker.gpu) if share else None,
        timeout_s=spec.times.hard_deadline_s,
        budget_s=search.budget_s or inf,
        budget_steps=search.budget_steps or inf,
        budget_gpu_s=search.budget_gpu_s or inf,
        gpus=per_worker.gpu,
        patience=search.patience or 0,
        may_fail=inf if search.max_failed_trials is None else search.max_failed_trials,
    )
    pruner = _build_pruner(search)
    return ObjectiveTrials(settings, build_searcher(spec) if pruner is None else _build_sampler(spec), pruner)


def _build_pruner(search: Search) -> Pruner | None:
    """Return the stopping rule of a method that would pause and resume the trials of a Task."""
    options, steps = search.method.options, search.max_step
    match search.method.name:
        case "asha":
            first = options.first or (steps / options.eta**2 if steps < inf else 1.0)
            return HalvingPruner(options.eta, [first], [1.0], steps)
        case "hyperband":
            return HalvingPruner(options.eta, *plan_brackets(steps, options.eta, options.brackets), steps)
        case "median":
            return MedianPruner(options.interval or (steps / 10 if steps < inf else 1.0), options.compared, steps)
    return None


def _build_sampler(spec: Spec) -> Searcher:
    options = get_search_section(spec).method.options
    model_based = options.propose not in ("evenly", "sobol")
    return FullBudgetSearcher(build_scope(spec), SAMPLERS[options.propose](options.startup), model_based=model_based)


def _read_pickle(spec: Spec) -> Mapping[str, Tensors]:
    import torch

    search = get_search_section(spec)
    if not search.pickled:
        return {}
    return {PICKLE: {PICKLE: torch.frombuffer(bytearray(Path(str(search.objective)).read_bytes()), dtype=torch.uint8)}}


def _count_trials(spec: Spec) -> int:
    return Proposals(build_scope(spec), sample_uniform).trials


def _get_goal(spec: Spec) -> Goal:
    shown = ("stopped_early", "failed", f"best_{get_search_section(spec).metric}")
    return Goal("trials", _count_trials(spec), "trials", "finishing the last trials", shown, rounds=False)


def _describe(spec: Spec) -> Pairs:
    search = get_search_section(spec)
    command = sanitize_text(redact_credentials(shlex.join(search.command or ())), 1000)
    steps = f" of {format_count(search.epochs, 'steps')}" if search.max_step < inf else ""
    return [
        ("command", command) if command else ("objective", format_task(spec.model_dump())),
        ("workers", f"{search.workers}"),
        ("search", f"{search.method}, {format_count(search.trials, 'trials')}{steps}"),
        ("chosen by", f"{'highest' if search.direction == 'max' else 'lowest'} {search.metric}"),
        *describe_space(search),
    ]


def _plan_dry_run(spec: Spec) -> NoReturn:
    raise AssertionError("bug in Ripieno: a search over a function or command has no dry run")


OBJECTIVE_SEARCH = Verb(
    strategy=_build_strategy,
    quorum=lambda spec: First(),
    goal=_get_goal,
    plan=lambda spec, local: (),
    describe=_describe,
    load_inputs=_read_pickle,
    results=write_objective_results,
    tables=build_objective_tables,
    resolved=resolve_warm_start,
    validate=validate_objective_search,
    preflight=lambda spec, context: check_objective_search(spec),
    dry_run=_plan_dry_run,
)
