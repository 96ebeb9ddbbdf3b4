"""Preflight checks of `search`: model arguments, model construction and optimizer options across the space."""

from __future__ import annotations

import json
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from time import monotonic
from typing import TYPE_CHECKING, Any

from ripieno.orchestrator.engine.spaces.architecture_parameters import list_covering_architectures
from ripieno.orchestrator.engine.spaces.search_space import Space
from ripieno.orchestrator.engine.spaces.space_discretization import cover_options, discretize
from ripieno.orchestrator.engine.spaces.space_parsing import read_space, walk_parameters
from ripieno.orchestrator.engine.spaces.trial_settings import TrialSettings
from ripieno.orchestrator.errors import RipienoError
from ripieno.orchestrator.runtime.verb.check_initial_weights import check_start
from ripieno.orchestrator.runtime.verb.verb_interface import StageDryRun, get_distributed_trainer
from ripieno.orchestrator.search.autohas.autohas_warnings import warn_of_short_trainings, warn_of_unused_autohas_options
from ripieno.orchestrator.search.autohas.weight_sharing_checks import (
    check_sliceable,
    check_supernet_start,
    describe_unshared_layer,
)
from ripieno.orchestrator.search.constraint_validation import apply_constraints, check_compared_choices
from ripieno.orchestrator.search.earlier_search import build_scope, count_trials, resolve_earlier_search
from ripieno.orchestrator.search.federated.spec_validation import check_federated_search, plan_federated_dry_run
from ripieno.orchestrator.search.optimizer_checks import check_trial_optimizers
from ripieno.orchestrator.search.space_validation import SPACE, configure_search, explain_misplaced
from ripieno.orchestrator.search.spec_validation import uses_supernet, validate_sampling, validate_search
from ripieno.orchestrator.search.trial_settings_and_results import get_search_section, get_trial_defaults
from ripieno.orchestrator.spec.search_section import Search
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys
from ripieno.trainers.models.reserved_kwarg_names import strip_freeze_patterns
from ripieno.trainers.tasks.dataset_splits import Split

if TYPE_CHECKING:
    from ripieno.trainers import Context, Task
    from ripieno.trainers.dry_run import DryRunPlan

BUDGET_S = 5.0
"""Time budget for constructing models. The rest fail in their trials, if at all."""

ARGUMENT_ERRORS = (ArithmeticError, AssertionError, AttributeError, LookupError, TypeError, ValueError)
"""Exceptions that indicate a wrong argument. Others may be caused by the meta device."""


def check_search(spec: Spec, context: Context | None) -> Iterator[Violation]:
    """Try each choice and each end of a range once. Cost: 0.3 ms and one meta-device model each."""
    search = spec.search
    assert search is not None
    space, faults = read_space(search.space)
    if faults or _has_misplaced_parameter(spec, space):
        return
    space = apply_constraints(spec, space)
    yield from check_compared_choices(space)
    warn_of_unused_autohas_options(search, space)
    if spec.federate is None:
        yield from check_trial_optimizers(search, space, context)
    if context is not None:
        warn_of_short_trainings(search, space, context)
        yield from check_search_models(context.task, get_trial_defaults(search), space)
        yield from _check_weight_sharing(spec, search, space, context.task)
    if spec.federate is not None:
        yield from check_federated_search(spec, context)
    yield from check_earlier_search(spec, search)
    if search.start is not None and search.autohas is None:
        yield from check_start(spec, search.start, context)
    elif search.start is not None and not any(validate_search(spec)):
        yield from check_supernet_start(spec, search.start, context)


def _has_misplaced_parameter(spec: Spec, space: Space) -> bool:
    """Return whether no configuration can be built, which `validate_search` reports."""
    names = (parameter.name for _, parameter in walk_parameters(space))
    own = (name for name in names if spec.federate is None or name.startswith("model."))
    return any(explain_misplaced(get_search_section(spec), name) for name in own)


def _check_weight_sharing(spec: Spec, search: Search, space: Space, task: Task) -> Iterator[Violation]:
    if (options := search.autohas) is None:
        return
    decisions = discretize(space, options.values)
    if uses_supernet(spec) or options.resolve_weights(decisions) != "fresh":
        yield from check_sliceable(task, list_covering_architectures(decisions, get_trial_defaults(search)))
    if search.has_supernet and (problem := describe_unshared_layer(spec, task)):
        yield Violation((SPACE, ("search", "method")), f"search.space: {problem}.")


def check_earlier_search(spec: Spec, search: Search) -> Iterator[Violation]:
    """Check that the trials of `extends` or `start_from` can be used, and leave something to try."""
    if not (search.extends or search.start_from) or any(validate_sampling(spec)):
        return
    keys = ("search", "extends" if search.extends else "start_from")
    try:
        scope = build_scope(resolve_earlier_search(spec, warns=False))
        if search.is_optuna or count_trials(search, scope):
            return
        why = (
            f"{search.extends} has tried every configuration; widen search.space, or list failed ones in search.enqueue"
        )
    except RipienoError as error:
        why = str(error).removeprefix(f"{format_keys(keys)}: ")
    yield Violation((keys, ("search", "space")), f"{format_keys(keys)}: {why}" + "." * (why[-1] not in ".?"))


def plan_dry_run(spec: Spec) -> StageDryRun | None:
    """Plan the first configuration, then each one with a different model, optimizer, precision or batch size."""
    from ripieno.trainers.dry_run import DryRunPlan

    if spec.federate is not None:
        return plan_federated_dry_run(spec)
    assert spec.search is not None
    search = spec.search
    first = DryRunPlan(
        model={**search.pick_example_model(), **search.build_arguments},
        trained_splits=(Split.TRAIN,),
        evaluated_splits=(*([Split.TRAIN] if search.folds else []), Split.VALIDATION, Split.TEST),
        batch_size=min(search.micro_batch_size or search.batch_size, search.batch_size),
        offloaded=0 if search.trainer is None else search.trainer.offloaded_copies,
        trainer=get_distributed_trainer(spec),
        optimizers={"optimizer": search.optimizer.settings},
        balances=bool(search.rebatch),
        rebatch="search.rebatch" if search.rebatch else "",
    )
    space, faults = read_space(search.space)
    categories = discretize(space, 2) if not (faults or _has_misplaced_parameter(spec, space)) else ()
    constrained = apply_constraints(spec, space)
    seen, extra_plans = {_make_config_key(first)}, {}
    for number, config in cover_options(categories):
        if not (constrained.allows(config) and (trial := configure_search(search, config)[0])):
            continue  # already reported, or excluded by a constraint
        params: Mapping[str, Any] = get_trial_defaults(search).build_params(config)
        optimizers = {"optimizer": params["optimizer"]}
        plan = replace(
            first,
            model=params["model"],
            batch_size=min(trial.micro_batch_size or trial.batch_size, trial.batch_size),
            precision=params.get("precision", first.precision),
            optimizers=optimizers,
            evaluated_splits=(),
        )
        if (key := _make_config_key(plan)) not in seen:
            seen.add(key)
            name = categories[number].name
            extra_plans[f"{name}={config[name]!r}"] = plan
    metrics = tuple((("search", *keys), rule) for keys, rule in {(): search, **search.validation_rules}.items())
    return StageDryRun(first, {"optimizer": ("search", "optimizer")}, metrics, extra_plans, tuple(search.objectives))


def _make_config_key(plan: DryRunPlan) -> str:
    """Return a key that is equal for configurations that need not both be tried."""
    return json.dumps(
        [plan.model, plan.batch_size, plan.precision, plan.optimizers["optimizer"]["name"]], sort_keys=True
    )


def check_search_models(task: Task, training: TrialSettings, space: Space) -> Iterator[Violation]:
    """Yield an error for each choice or range end under `model` that the task's model() rejects.

    Models are built on torch's meta device, which has shapes but no weights. Limitations of that device are ignored.
    Cost: one call of model() for each value.
    """
    from ripieno.trainers.tasks.task_loading import require_model_arguments

    keys: list[Keys] = [("search", "space", *path) for path, _ in walk_parameters(space)]
    searched = {str(path[-1]).split(".")[1] for path in keys if str(path[-1]).startswith("model.")}
    try:
        require_model_arguments(task, {*strip_freeze_patterns(training.model), *searched})
    except Exception, SystemExit:  # already reported
        return
    categories = discretize(space, 2)
    checked: set[str] = set()
    attributes: list[dict[str, Any]] = []
    start_s = monotonic()
    for number, config in cover_options(categories):
        if monotonic() - start_s > BUDGET_S:
            break
        name = categories[number].name
        arguments = training.build_model_arguments({key: config[key] for key in config if not key.startswith("frozen")})
        if (
            not name.startswith("model.")
            or not space.allows(config)
            or (text := json.dumps(arguments, sort_keys=True)) in checked
        ):
            continue
        checked.add(text)
        if raised := _try_model(task, arguments):
            call = f"{type(task).__name__}.model({name.removeprefix('model.')}={config[name]!r})"
            yield Violation((keys[number], ("task",)), f"{format_keys(keys[number])}: {call} raises {raised}.")
        attributes.append({key: value for key, value in vars(task).items() if _is_setting(value)})
    yield from _check_data_settings(task, attributes)


def _is_setting(value: object) -> bool:
    return (
        all(map(_is_setting, value)) if isinstance(value, list | tuple) else isinstance(value, int | float | str | None)
    )


def _check_data_settings(task: Task, attributes: Sequence[Mapping[str, Any]]) -> Iterator[Violation]:
    """Refuse a searched argument that reaches `Task.data` through the task, since all trials share the datasets.

    Args:
        attributes: The task's plain attributes after the model of each parameter's value was built.
    """
    from ripieno.trainers.tasks.data_seeding import find_attribute_of_data

    varied = {
        name for one, other in pairwise(attributes) for name in {*one, *other} if one.get(name) != other.get(name)
    }
    if varied and (name := find_attribute_of_data(task, varied)):
        owner = type(task).__name__
        why = (
            f"{owner}.model sets self.{name} from a searched argument, and {owner}.data reads it. Trials that differ "
            f"only in model.* share their data. Make {name} an argument of __init__, and search task_args.{name}"
        )
        yield Violation((SPACE, ("task",)), f"search.space: {why}.")


def _try_model(task: Task, arguments: Mapping[str, Any]) -> str:
    """Return the exception that model() raises for these arguments, or ""."""
    import torch

    from ripieno.trainers.tasks.data_seeding import call_model
    from ripieno.trainers.tasks.task_arguments import strip_task_args
    from ripieno.trainers.tasks.task_loading import find_other_task_args, vary_task

    try:
        task = task if (task_args := find_other_task_args(task, arguments)) is None else vary_task(task, task_args)
    except Exception, SystemExit:  # the check of task_args reports it
        return ""
    try:
        with torch.device("meta"), warnings.catch_warnings(action="ignore"):
            call_model(task, strip_task_args(strip_freeze_patterns(arguments)))
    except ARGUMENT_ERRORS as error:
        description = f"{type(error).__name__}: {' '.join(str(error).split())}".rstrip(".")
        return "" if "meta" in description else description
    except Exception:  # not certainly the user's error
        return ""
    return ""
