"""The arguments of a `Tuner`: their checks, the set-up of the user's objects, and the keys of the search's spec."""

from __future__ import annotations

import inspect
import os
import random
import sys
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, fields
from datetime import datetime, timedelta
from itertools import islice
from math import inf
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import numpy as np
from ray import tune
from ray.tune import schedulers, stopper
from ray.tune.result import DEFAULT_METRIC, TRAINING_ITERATION
from ray.tune.search import BasicVariantGenerator, ConcurrencyLimiter, Searcher
from ray.tune.search.variant_generator import generate_variants, parse_spec_vars

from ripieno._shared.private_names import get_private
from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.storage.uris import is_object_store, join_uri
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.search.tune.param_space import ParamSpace, VariantSearcher
from ripieno.orchestrator.search.tune.trial_lifecycle import TrialLifecycle, TrialPlan
from ripieno.orchestrator.search.tune.trial_objective import TrialSettings
from ripieno.orchestrator.search.tune.user_objects import UserObjects
from ripieno.orchestrator.spec.search_section import MAX_TRIALS

UNSUPPORTED = ("storage_filesystem",)
PENDING_VARIANTS = 200  # as in Tune; HyperBand and PBT plan with the trials that exist
LEAST_CPU = 0.01  # for a trial that asks for none
PATIENCE_S = 1800.0  # without any worker, for example while the autoscaler replaces a node
GIB = 1 << 30


@dataclass(frozen=True)
class Experiment:
    """The settings of a Tune experiment.

    Attributes:
        options: The keys of its spec, as `ripieno.search` takes them. `workers` is the most that it can use.
        public_spec: The settings that Tune shows to searchers, schedulers and callbacks.
        default_metric, default_mode: The defaults of `get_best_result`.
        awaits_replies: See `Start`.
        saves_on_request: The trainable is a class with checkpoints.
    """

    trial_settings: TrialSettings
    options: Mapping[str, Any]
    public_spec: Mapping[str, Any]
    default_metric: str | None
    default_mode: str | None
    awaits_replies: bool
    saves_on_request: bool


class _Goal(NamedTuple):
    metrics: list[str]
    modes: list[str]


def refuse(setting: str, fix: str = "Remove it") -> NoReturn:
    raise BadInput(f"ripieno.tune does not support {setting}. {fix}, or run the script with ray.tune.")


def prepare_experiment(trainable: Any, param_space: Any, settings: Any, run: Any) -> tuple[Experiment, TrialLifecycle]:
    """Set up a trainable, its space, a `TuneConfig` and a `RunConfig`. Raises BadInput."""
    _check_trainable(trainable)
    _check_settings(param_space, settings, run)
    space = ParamSpace(param_space)
    samples = sys.maxsize if settings.num_samples == -1 else settings.num_samples
    criteria = dict(run.stop) if isinstance(run.stop, Mapping) else {}
    public_spec = {"stop": criteria, "num_samples": samples, "time_budget_s": settings.time_budget_s}
    scheduler = _choose_scheduler(settings.scheduler)
    searcher, limit = _choose_searcher(settings, space, samples)
    modes = _find_modes(settings, scheduler, searcher)
    _set_properties(searcher, scheduler, space, modes, public_spec)
    user = UserObjects(searcher, scheduler, _choose_stopper(run.stop), run.callbacks or ())
    resources = _find_resources(trainable, param_space)
    trainable_name = getattr(trainable, "__name__", "trainable")
    checkpoints = copy(run.checkpoint_config)
    checkpoints.checkpoint_at_end = checkpoints.checkpoint_at_end is not False
    trial_options = {
        "trainable_name": trainable_name,
        "placement_group_factory": resources,
        "stopping_criterion": criteria,
        "checkpoint_config": checkpoints,
        "trial_name_creator": settings.trial_name_creator,
        "trial_dirname_creator": settings.trial_dirname_creator,
        "max_failures": run.failure_config.max_failures,
    }
    plan = _plan_trials(trial_options, user, samples, limit)
    name = run.name or f"{trainable_name}_{datetime.now():%Y-%m-%d_%H-%M-%S}"
    (metric, mode), *objectives = (modes or {TRAINING_ITERATION: "max"}).items()
    options: dict[str, Any] = {"metric": metric, "mode": mode, "objectives": dict(objectives), "trials": plan.total}
    options |= _translate_limits(settings, run)
    options |= _translate_resources(resources, min(plan.total, limit))
    options |= _translate_storage(str(run.storage_path), str(name))
    is_class = isinstance(trainable, type)
    is_fifo = type(scheduler) is schedulers.FIFOScheduler
    experiment = Experiment(
        trial_settings=TrialSettings(name, list(modes), resources, _list_log_files(run.log_to_file)),
        options=options,
        public_spec=public_spec,
        default_metric=settings.metric,
        default_mode=settings.mode,
        awaits_replies=bool(is_class or run.stop or run.callbacks or settings.time_budget_s or not is_fifo),
        saves_on_request=is_class and trainable.save_checkpoint is not tune.Trainable.save_checkpoint,
    )
    return experiment, TrialLifecycle(user, space, plan)


def _check_trainable(trainable: Any) -> None:
    if not callable(trainable) or (isinstance(trainable, type) and not issubclass(trainable, tune.Trainable)):
        refuse(f"the trainable {trainable!r:.80}", "Pass a function or a subclass of tune.Trainable")
    if not isinstance(trainable, type):
        try:
            inspect.signature(trainable).bind({})
        except TypeError as error:
            raise BadInput(
                f"the trainable must take one argument, its config ({error}). Pass others with tune.with_parameters."
            ) from None


def _check_settings(param_space: Any, settings: Any, run: Any) -> None:
    if not isinstance(param_space, dict):
        refuse(f"a param_space of the type {type(param_space).__name__}", "Pass a dict")
    for config, kind in ((settings, tune.TuneConfig), (run, tune.RunConfig)):
        if not all(hasattr(config, field.name) for field in fields(kind)):
            raise BadInput(f"{config!r:.80} is not a tune.{kind.__name__}. Create it with tune.{kind.__name__}(…).")
        for name in UNSUPPORTED:
            if getattr(config, name, None):
                refuse(f"{kind.__name__}({name}=…)")
    if isinstance(settings.chdir_to_trial_dir, bool):
        refuse("TuneConfig(chdir_to_trial_dir=…)", "Set the environment variable RAY_CHDIR_TO_TRIAL_DIR=0")
    if run.sync_config and vars(run.sync_config) != vars(tune.SyncConfig()):
        refuse("RunConfig(sync_config=…)")
    if run.failure_config.fail_fast == "raise":
        refuse("FailureConfig(fail_fast='raise')", "Set it to True")
    if settings.num_samples == 0 or settings.num_samples < -1:
        raise BadInput(f"num_samples is {settings.num_samples}, but must be positive, or -1 for no limit.")
    for callback in run.callbacks or ():
        if not isinstance(callback, tune.Callback):
            raise BadInput(f"callbacks has {callback!r:.80}, but each must be an instance of tune.Callback.")
    if run.progress_reporter:
        Warn.UNUSED.issue("progress_reporter has no effect. Follow the search with `ripieno ui`", stacklevel=5)


def _choose_scheduler(given: Any) -> Any:
    scheduler = tune.create_scheduler(given) if isinstance(given, str) else given or schedulers.FIFOScheduler()
    is_scheduler = isinstance(scheduler, schedulers.TrialScheduler)
    if not is_scheduler or isinstance(scheduler, schedulers.ResourceChangingScheduler):
        refuse(f"the scheduler {type(scheduler).__name__}", "Use a TrialScheduler that keeps each trial's resources")
    return scheduler


def _choose_searcher(settings: Any, space: ParamSpace, samples: int) -> tuple[Any, float]:
    """Return a `Searcher`, and the limit on concurrent trials."""
    given = settings.search_alg
    searcher = tune.create_searcher(given) if isinstance(given, str) else given or BasicVariantGenerator()
    limit = min(getattr(searcher, "max_concurrent", 0) or inf, settings.max_concurrent_trials or inf)
    if type(searcher) is BasicVariantGenerator:
        return VariantSearcher(searcher, space.encoded, samples), limit
    if not isinstance(searcher, Searcher) or type(searcher).suggest is Searcher.suggest:
        refuse(f"the search_alg {type(searcher).__name__}", "Use a Searcher that has a method suggest")
    if settings.max_concurrent_trials and not isinstance(searcher, ConcurrencyLimiter):
        searcher = ConcurrencyLimiter(searcher, settings.max_concurrent_trials)
    return searcher, limit


def _choose_stopper(stop: Any) -> Any:
    if not stop or isinstance(stop, Mapping):
        return stopper.NoopStopper()
    if isinstance(stop, list):
        return stopper.CombinedStopper(*map(_choose_stopper, stop))
    if not callable(stop):
        raise BadInput(f"stop is {stop!r:.80}, but must be a dict, a function or a tune.Stopper.")
    return stop if isinstance(stop, tune.Stopper) else stopper.FunctionStopper(stop)


def _find_modes(settings: Any, scheduler: Any, searcher: Any) -> dict[str, str]:
    """Return the mode of each metric that ranks the trials: that of `TuneConfig`, the searcher or the scheduler."""
    configured, searched, scheduled = (
        _read_goal(*place) for place in ((settings, ""), (searcher, ""), (scheduler, "_"))
    )
    for key, ours, theirs in zip(("metric", "mode"), configured, scheduled, strict=True):
        if ours and theirs and ours[0] != theirs[0]:
            raise BadInput(f"the {key} is {ours[0]} in TuneConfig, but {theirs[0]} in the scheduler. Set only one.")
    goals = [configured, searched, scheduled]
    if len(searched.metrics) > 1:
        if any(ours and ours[:1] != theirs[:1] for ours, theirs in zip(configured, searched, strict=True)):
            refuse("a metric or mode in TuneConfig that is not the first of a search_alg with several")
        goals = [searched, configured, scheduled]
    metrics = next((goal.metrics for goal in goals if goal.metrics), [DEFAULT_METRIC])
    if scheduled.metrics[:1] not in ([], metrics[:1]) and not (scheduled.modes or configured.modes):
        raise BadInput(f"the scheduler has its own metric, {scheduled.metrics[0]}, but no mode. Give it one.")
    modes = next((goal.modes for goal in goals if goal.modes and goal.metrics[:1] in ([], metrics[:1])), None)
    if modes is None:
        return {}
    if len(metrics) != len(modes) or not {*modes} <= {"min", "max"}:
        raise BadInput(f"mode is {', '.join(modes)}, but must be min or max for each metric.")
    return dict(zip(metrics, modes, strict=True))


def _read_goal(owner: Any, prefix: str) -> _Goal:
    values = (getattr(owner, prefix + key, None) or [] for key in ("metric", "mode"))
    return _Goal(*([value] if isinstance(value, str) else list(value) for value in values))


def _set_properties(
    searcher: Any, scheduler: Any, space: ParamSpace, modes: Mapping[str, str], public_spec: Mapping[str, Any]
) -> None:
    """Tell the searcher and the scheduler what to optimize."""
    metric, mode = next(iter(modes.items()), (None, None))
    if not modes and any(getattr(item, "_mode", "") is None for item in (scheduler, _get_built_in(searcher))):
        raise BadInput("the scheduler or search_alg needs a metric and a mode. Set both in tune.TuneConfig.")
    has_mode = getattr(scheduler, "_mode", None)
    _pass_spec(
        scheduler.set_search_properties,
        None if scheduler.metric else metric,
        None if has_mode else mode,
        spec=public_spec,
    )
    if isinstance(searcher, VariantSearcher):
        return
    name = type(getattr(searcher, "searcher", searcher)).__name__
    if isinstance(scheduler, schedulers.PopulationBasedTraining):
        raise BadInput(f"{type(scheduler).__name__} cannot be combined with {name}. Remove search_alg.")
    if len(modes) > 1:  # they are the searcher's own
        metric = mode = None
    try:
        is_set = space.encoded and _pass_spec(
            searcher.set_search_properties, metric, mode, space.encoded, spec=public_spec
        )
    except ValueError as error:
        raise BadInput(f"{name} cannot search param_space: {error}") from None
    if not is_set and any(parse_spec_vars(space.encoded)[1:]):
        raise BadInput(f"both {name} and param_space have ranges. Give them in one place.")


def _get_built_in(searcher: Any) -> Any:
    """Return the searcher if it is one of Tune's own, which all need a metric."""
    inner = getattr(searcher, "searcher", searcher)
    return inner if type(inner).__module__.startswith("ray.") else None


def _pass_spec(method: Callable[..., bool], *arguments: Any, spec: Mapping[str, Any]) -> bool:
    """Call `set_search_properties`, whose older signature takes no settings."""
    return method(*arguments, **(spec if inspect.getfullargspec(method).varkw else {}))


def _plan_trials(options: Mapping[str, Any], user: UserObjects, samples: int, limit: float) -> TrialPlan:
    is_grid = isinstance(user.searcher, VariantSearcher)
    total = MAX_TRIALS if samples == sys.maxsize else user.searcher.total if is_grid else samples
    if not 0 < total <= MAX_TRIALS:
        raise BadInput(f"param_space and num_samples must give 1 to {MAX_TRIALS:,} trials. Change the grid's size.")
    pending = PENDING_VARIANTS if is_grid else int(limit) if limit < inf else 1
    if (chosen := os.environ.get("TUNE_MAX_PENDING_TRIALS_PG", "")).isdigit():
        pending = max(1, int(chosen))
    if not is_grid:  # its ConcurrencyLimiter applies the limit
        return TrialPlan(options, total, total, inf, pending)
    takes_turns = isinstance(user.scheduler, schedulers.PopulationBasedTraining)
    return TrialPlan(options, total, MAX_TRIALS, inf if takes_turns else limit, pending)


def _list_log_files(log_to_file: Any) -> Sequence[str | None]:
    match log_to_file:
        case None | False:
            return ()
        case True:
            return "stdout", "stderr"
        case str():
            return log_to_file, log_to_file
        case [stdout, stderr]:
            return stdout, stderr
    raise BadInput(f"log_to_file is {log_to_file!r:.80}, but must be True, a file's name, or two names.")


def _translate_limits(settings: Any, run: Any) -> dict[str, Any]:
    budget = settings.time_budget_s
    return {
        "budget_s": budget.total_seconds() if isinstance(budget, timedelta) else budget,
        "max_failed_trials": 0 if run.failure_config.fail_fast else None,
        "reuse_processes": bool(settings.reuse_actors),
        "times": {"patience_s": PATIENCE_S},
    }


def _find_resources(trainable: Any, param_space: Mapping[str, Any]) -> Any:
    if isinstance(trainable, type):
        configs = _draw_examples(param_space)
        resources, *others = map(trainable.default_resource_request, configs)  # type: ignore[attr-defined]
        resources = resources if all(other == resources for other in others) else others
    else:
        resources = _read_attached_resources(trainable)
    if resources is not None and not isinstance(resources, tune.PlacementGroupFactory):
        refuse("resources that depend on the config", "Pass a dict to tune.with_resources")
    return resources or tune.PlacementGroupFactory([{"CPU": 1}])


def _read_attached_resources(function: object) -> Any:
    """Return what `tune.with_resources` has attached, or None. A probe tells that apart from a renamed attribute."""

    def trainable(config: object) -> None:
        pass

    trainable.__module__ = tune.__name__  # so that an error names Ray
    get_private(tune.with_resources(trainable, {"cpu": 1}), "_resources")
    return getattr(function, "_resources", None)


def _draw_examples(param_space: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return some configurations, and leave the global generators as they were."""
    space = ParamSpace(param_space)
    python_state, numpy_state = random.getstate(), np.random.get_state()
    variants = (spec for _ in range(20) for _, spec in generate_variants({"config": space.encoded}))
    configs = [space.resolve(spec["config"], {})[0][0] for spec in islice(variants, PENDING_VARIANTS)]
    random.setstate(python_state)
    np.random.set_state(numpy_state)
    return configs or [{}]


def _translate_resources(resources: Any, limit: float) -> dict[str, Any]:
    """Return a trial's resources, and the most workers that the search can use."""
    if len(resources.bundles) > 1:
        refuse("a PlacementGroupFactory with several bundles", "Put a trial's resources into one")
    needs = {name: amount for name, amount in resources.required_resources.items() if amount}
    for name in needs.keys() - {"CPU", "GPU", "memory"}:
        refuse(f"the custom resource {name}")
    cpu = needs.get("CPU", LEAST_CPU)
    per_worker = {"cpu": cpu, "gpu": needs.get("GPU", 0.0), "memory_gb": needs.get("memory", 0.0) / GIB}
    return {
        "workers": int(limit),
        "resources": {"per_worker": per_worker},
        "threads": max(1, int(cpu)),
    }


def _translate_storage(path: str, name: str) -> dict[str, str]:
    """Return the state folder of an experiment, and its backup if the path is in an object store."""
    if is_object_store(path):
        return {"state": str(Path(tune.RunConfig().storage_path, name)), "storage": join_uri(path, name)}
    return {"state": str(Path(path.removeprefix("file://"), name).expanduser().absolute())}
