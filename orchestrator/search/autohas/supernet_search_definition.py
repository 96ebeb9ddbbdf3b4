"""The `autohas` method with `weights: supernet`, whose shared training is a `train` run on the supernet."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from ripieno.orchestrator.engine.spaces.architecture_parameters import list_covering_architectures
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runtime.result_files.result_writer_interface import FinishedRun, Pairs, Results
from ripieno.orchestrator.runtime.strategy.progress_bar_goal import Goal
from ripieno.orchestrator.search.autohas import autohas_search_definition
from ripieno.orchestrator.search.autohas.autohas_cost_estimate import CostEstimate, count_one_training
from ripieno.orchestrator.search.autohas.strategy.autohas_base_strategy import FORWARD_COST
from ripieno.orchestrator.search.autohas.strategy.near_limit_sampling import NEAR
from ripieno.orchestrator.search.autohas.strategy.supernet_search import (
    Plan,
    SupernetSearch,
    SupernetSettings,
    divide_budget,
    split_decisions,
)
from ripieno.orchestrator.search.spec_validation import continues_supernet
from ripieno.orchestrator.search.trial_settings_and_results import Method, format_config, get_search_section
from ripieno.orchestrator.spec import Search, Spec, Train
from ripieno.orchestrator.spec.validation_errors import Violation
from ripieno.orchestrator.text_formatting import format_count
from ripieno.orchestrator.train.strategy.sync_training import SyncTraining
from ripieno.orchestrator.train.verb_definition import TRAIN
from ripieno.trainers.models.reserved_kwarg_names import COVERING
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.training.training_loop_options import TrainOptions

if TYPE_CHECKING:
    from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
    from ripieno.trainers import Context

SHARED_KEYS = {
    *("workers", "min_workers", "optimizer", "learning_rate_schedule", "start"),
    *(name for name in TrainOptions.__struct_fields__ if name in Search.model_fields),
}
"""Keys of `search` that the shared training takes over."""

MIN_VALIDATION = 32  # default samples per reward if the batch is smaller
NEVER = 10**9  # rounds between validations of the supernet itself


def _make_train_spec(spec: Spec) -> Spec:
    """Return the spec of the shared training. The strategy sets its model, its length and the searched values."""
    search = get_search_section(spec)
    keys = {name: getattr(search, name) for name in SHARED_KEYS}
    train = Train(**keys, quorum=autohas_search_definition.get_options(search).quorum, evaluate_every={"rounds": NEVER})  # type: ignore[arg-type]
    return spec.model_copy(update={"search": None, "train": train})


def build_supernet_arguments(spec: Spec) -> dict[str, Any]:
    """Return the model arguments that build the supernet."""
    short = autohas_search_definition.build_settings(spec)
    *others, largest = list_covering_architectures(split_decisions(short.decisions)[0], short.final.plan.training)
    changes = [{name: value for name, value in other.items() if largest.get(name) != value} for other in others]
    removed = [[name for name in largest if name not in other] for other in others]
    return {**largest, COVERING: list(zip(changes, removed, strict=True))}


def _build_strategy(spec: Spec) -> SupernetSearch:
    search, short = get_search_section(spec), autohas_search_definition.build_settings(spec)
    options, training = autohas_search_definition.get_options(search), TRAIN.strategy(_make_train_spec(spec))
    assert isinstance(training, SyncTraining)
    architecture, tuning = split_decisions(short.decisions)
    training.settings = replace(training.settings, model=build_supernet_arguments(spec))
    has_range = options.cost is not None and options.cost.limit and options.cost.min_share != 0
    settings = SupernetSettings(
        architecture,
        tuning,
        spec.seed,
        short.final,
        short.policy,
        short.candidates,
        validation=options.validation_samples or max(search.batch_size, MIN_VALIDATION),
        horizon=options.steps,
        learning_rate=options.learning_rate,
        trainings=options.trainings,
        steps=search.budget_steps,
        gpu_s=search.budget_gpu_s,
        gpus=spec.resources.per_worker.gpu,
        costs=short.costs,
        continues=continues_supernet(spec),
        near_limit=has_range and not options.retrain,
    )
    return SupernetSearch(settings, training)


def _format_budget(search: Search) -> str:
    limits = {
        "trainings": autohas_search_definition.get_options(search).trainings,
        "steps": search.budget_steps,
        "GPU-seconds": search.budget_gpu_s,
    }
    return " and ".join(f"{value:,g} {unit}" for unit, value in limits.items() if value)


def _divide_budget(spec: Spec, train: int, validation: int) -> tuple[Plan, CostEstimate]:
    """Divide the budget as the strategy will, before it has timed any step. Raises RunFailed."""
    search = get_search_section(spec)
    settings = _build_strategy(spec).settings
    total = count_one_training(search, settings.final, train, validation)
    limits = [limit for limit in (settings.trainings and settings.trainings * total, settings.steps) if limit]
    scoring = FORWARD_COST * min(settings.validation, validation) / search.batch_size
    plan = divide_budget(settings, total, limits, scoring)
    final_trainings = plan.top * plan.seeds * plan.final_share
    return plan, CostEstimate(plan.count_search_cost(settings.candidates, scoring), total, final_trainings)


def check_supernet_budget(spec: Spec, context: Context) -> Iterator[Violation]:
    """Reject a budget that the strategy would find too small."""
    try:
        _divide_budget(spec, context.samples(Split.TRAIN), context.samples(Split.VALIDATION))
    except RunFailed as error:
        yield Violation((("search", "method"),), f"search.method: {error.reason}.")


def describe_supernet_cost(spec: Spec, train: int, validation: int) -> str:
    """Describe the cost of the search, given the sizes of the splits. Raises RunFailed."""
    search = get_search_section(spec)
    if search.budget_gpu_s:
        return f"at most {_format_budget(search)}, including rewards and the training of the finalists"
    _, cost = _divide_budget(spec, train, validation)
    advice = (
        "" if search.has_autohas_budget else ". To limit that, set search.method.autohas.trainings, for example to 2"
    )
    return f"about {cost.describe()}{advice}"


def _plan(spec: Spec, local: LocalTask) -> Pairs:
    search = get_search_section(spec)
    train = local.samples(Split.TRAIN)
    validation = local.samples(Split.VALIDATION)
    rows = [("data", f"{train:,} samples"), ("cost", describe_supernet_cost(spec, train, validation))]
    plan, _ = _divide_budget(spec, train, validation)
    origin = "from the shared weights" if continues_supernet(spec) else "from scratch"
    finalists = f"the best {plan.top} on {format_count(plan.seeds, 'seeds')} each, {origin}"
    supernet = f"{local.parameters(build_supernet_arguments(spec)):,} parameters"
    if search.budget_gpu_s:
        return [*rows, ("supernet", supernet), ("confirmation", f"at most {finalists}, as the GPU-seconds allow")]
    return [*rows, ("supernet", f"{supernet}, about {plan.gradients:,} gradients"), ("confirmation", finalists)]


def _describe(spec: Spec) -> str:
    search = get_search_section(spec)
    budget = _format_budget(search) if search.has_autohas_budget else "default budget"
    return f" (one supernet, {budget}, quorum {autohas_search_definition.get_options(search).quorum})"


def _write_results(finished: FinishedRun) -> Results:
    from ripieno.orchestrator.runtime.result_files.model_lineage import build_start_lineage

    search = finished.strategy
    assert isinstance(search, SupernetSearch)
    note = f" during {search.gradients:,} gradients of the supernet"
    results = autohas_search_definition.write_results(finished, search, note, search.settings.continues)
    lineage = build_start_lineage(finished, get_search_section(finished.spec).start)
    rows = [*results.rows, *_summarize_range(search)]
    return replace(results, rows=rows, tags={**results.tags, **lineage.tags}, parents=lineage.parents)


def _summarize_range(search: SupernetSearch) -> Iterator[tuple[str, str]]:
    """Say which sizes a search near a limit has sampled, and where its policy started."""
    if not search.settings.near_limit:
        return
    lower = search.costs.min_share or search.costs.near_share
    drops_layers = search.survey.baseline in search.survey.whole
    text = f"models with {lower:.0%} to 100% of the limit"
    if not lower:
        text = "models of any size, because all that were measured are far below the limit"
    elif not search.costs.min_share and lower < NEAR and not drops_layers:
        text += f", because the largest one found within the limit uses only {lower / NEAR:.0%}"
    yield "sampled", text
    if baseline := search.baseline_config:
        chosen = search.table.trials[search.final_selection.chosen].config
        is_kept = all(chosen.get(name) == size for name, size in baseline.items())
        label = "layer dropping" if drops_layers else "uniform scaling"
        yield label, "the search kept its sizes" if is_kept else f"would give {format_config(baseline)}"


SUPERNET = Method(
    _build_strategy,
    lambda spec: TRAIN.quorum(_make_train_spec(spec)),
    lambda spec: Goal(
        "searched", 1.0, "supernet trainings", "training the best configurations", extra_metrics=("confidence",)
    ),
    _plan,
    _describe,
    _write_results,
)
