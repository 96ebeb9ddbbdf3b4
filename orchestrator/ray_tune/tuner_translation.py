"""The arguments of a `Tuner` as an `Experiment` and the options of `ripieno.search`."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import fields, replace
from datetime import datetime, timedelta
from itertools import islice
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from ray import tune
from ray.tune import stopper
from ray.tune.result import DEFAULT_METRIC
from ray.tune.schedulers.pbt import _fill_config
from ray.tune.search import BasicVariantGenerator, ConcurrencyLimiter
from ray.tune.search.optuna import OptunaSearch
from ray.tune.search.variant_generator import generate_variants, parse_spec_vars

from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.ray_tune.experiment import ITERATION, Experiment, Values
from ripieno.orchestrator.ray_tune.scheduler_translation import refuse, translate_scheduler
from ripieno.orchestrator.spec.search_section import MAX_TRIALS
from ripieno.orchestrator.storage.uris import is_object_store, join_uri

UNSUPPORTED = ("trial_name_creator", "trial_dirname_creator", "storage_filesystem", "callbacks", "log_to_file")
TRIAL_STOPPERS = (stopper.FunctionStopper, stopper.MaximumIterationStopper, stopper.TrialPlateauStopper)
LEAST_CPU = 0.01  # for a trial that asks for none
GIB = 1 << 30


class Translation(NamedTuple):
    """An experiment, the options of its search, and the `optuna.Study` of its `OptunaSearch`, if it has one."""

    experiment: Experiment
    options: dict[str, Any]
    study: Any = None


def translate_tuner(trainable: Any, param_space: Any, settings: Any, run: Any) -> Translation:
    """Translate a trainable, its space, a `TuneConfig` and a `RunConfig`. Raises BadInput."""
    _check_trainable(trainable)
    _check_settings(param_space, settings, run)
    scheduler = tune.create_scheduler(settings.scheduler) if isinstance(settings.scheduler, str) else settings.scheduler
    searcher, limit = _unwrap_searcher(settings.search_alg)
    is_optuna = type(searcher) is OptunaSearch
    modes = _find_modes(settings, scheduler, searcher if is_optuna else None)
    variants = [] if is_optuna else _draw_variants(param_space, settings.num_samples, searcher)
    trials = MAX_TRIALS if settings.num_samples == -1 else len(variants) or settings.num_samples
    schedule, options = translate_scheduler(scheduler, trials)
    if not modes and (is_optuna or options["method"] != "random"):
        raise BadInput("the scheduler or search_alg needs a metric and a mode. Set both in tune.TuneConfig.")
    if schedule.mutations and (is_optuna or settings.num_samples == -1):
        refuse(f"PopulationBasedTraining with {'OptunaSearch' if is_optuna else 'num_samples=-1'}")
    if schedule.mutations:
        variants = [_fill_mutated(values, param_space, schedule.mutations[0]) for values in variants]
    name = run.name or f"{getattr(trainable, '__name__', 'trainable')}_{datetime.now():%Y-%m-%d_%H-%M-%S}"
    experiment = Experiment(
        name=name,
        trainable=trainable,
        param_space=param_space,
        metrics=list(modes),
        default_metric=settings.metric,
        default_mode=settings.mode,
        schedule=schedule,
        stop=_translate_stop(run.stop),
        checkpoints=run.checkpoint_config,
        max_failures=inf if run.failure_config.max_failures < 0 else run.failure_config.max_failures,
        variants=variants,
    )
    experiment = replace(experiment, resources=_find_resources(experiment))
    (metric, mode), *objectives = (modes or {ITERATION: "max"}).items()
    options |= {"metric": metric, "mode": mode, "objectives": dict(objectives), "trials": trials}
    options |= _translate_limits(settings, run)
    options |= _translate_resources(experiment.resources, min(trials, limit, settings.max_concurrent_trials or inf))
    options |= _translate_storage(str(run.storage_path), name)
    if not is_optuna:
        return Translation(experiment, options)
    _prepare_optuna(searcher, param_space, modes)
    return Translation(replace(experiment, optuna_space=searcher._space), options, searcher._ot_study)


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
    if run.progress_reporter:
        warnings.warn("progress_reporter has no effect. Follow the search with `ripieno ui`", stacklevel=5)


def _unwrap_searcher(searcher: Any) -> tuple[Any, float]:
    """Return the search algorithm, and its limit on concurrent trials."""
    searcher = tune.create_searcher(searcher) if isinstance(searcher, str) else searcher or BasicVariantGenerator()
    limit = getattr(searcher, "max_concurrent", 0) or inf
    if type(searcher) is ConcurrencyLimiter:
        if searcher.batch:
            refuse("ConcurrencyLimiter(batch=True)")
        searcher = searcher.searcher
    if type(searcher) not in (BasicVariantGenerator, OptunaSearch):
        refuse(f"the search_alg {type(searcher).__name__}", "Use OptunaSearch")
    return searcher, limit


def _find_modes(settings: Any, scheduler: Any, searcher: Any) -> dict[str, str]:
    """Return the mode of each metric that is optimized."""
    found: dict[str, Any] = {}
    for key in ("metric", "mode"):
        places = (getattr(searcher, key, None), getattr(scheduler, f"_{key}", None), getattr(settings, key))
        given = [[value] if isinstance(value, str) else list(value) for value in places if value]
        if len({values[0] for values in given}) > 1:
            names = " and ".join(dict.fromkeys(values[0] for values in given))
            refuse(f"both {names} as the {key} of TuneConfig, scheduler and search_alg", "Set it in one place")
        found[key] = given[0] if given else None
    if found["mode"] is None:
        return {}
    metrics = found["metric"] or [DEFAULT_METRIC]
    if len(metrics) != len(found["mode"]) or not {*found["mode"]} <= {"min", "max"}:
        raise BadInput(f"mode is {', '.join(found['mode'])}, but must be min or max for each metric.")
    return dict(zip(metrics, found["mode"], strict=True))


def _draw_variants(param_space: Mapping[str, Any], samples: int, generator: Any) -> list[Values]:
    """Draw the values of all trials as Tune does. Without a limit, only the given points are drawn."""
    points = generator._points_to_evaluate
    options = {"constant_grid_search": generator._constant_grid_search, "random_state": generator._random_state}

    def iterate() -> Iterator[Values]:
        for point in points:
            fixed = dict(parse_spec_vars(point)[0])
            for values, _ in generate_variants(_fix_values(param_space, point), **options):
                yield {**fixed, **values}
        for _ in range(samples - len(points)):
            yield from (values for values, _ in generate_variants(param_space, **options))

    try:
        variants = list(islice(iterate(), MAX_TRIALS + 1))
    except ValueError as error:
        raise BadInput(f"param_space cannot be sampled: {error}: {error.__context__!r}") from error
    if len(variants) > MAX_TRIALS or not (variants or samples == -1):
        raise BadInput(f"param_space and num_samples must give 1 to {MAX_TRIALS:,} trials. Change the grid's size.")
    return variants


def _fix_values(space: Mapping[str, Any], point: Mapping[str, Any]) -> dict[str, Any]:
    def fix(range_: Any, value: Any) -> Any:
        is_nested = isinstance(range_, dict) and isinstance(value, dict) and "grid_search" not in range_
        return _fix_values(range_, value) if is_nested else value

    return {**space, **{key: fix(space.get(key), value) for key, value in point.items()}}


def _fill_mutated(values: Values, param_space: Mapping[str, Any], mutations: Mapping[str, Any]) -> Values:
    """Add initial values for the hyperparameters that only PBT's mutations name."""
    drawn: dict[str, Any] = {}
    for key, range_ in mutations.items():
        if key not in param_space:
            _fill_config(drawn, key, range_)
    return {**{(key,): value for key, value in drawn.items()}, **values}


def _prepare_optuna(searcher: Any, param_space: Mapping[str, Any], modes: Mapping[str, str]) -> None:
    """Have an `OptunaSearch` create its study."""
    _, ranges, grids = parse_spec_vars(param_space)
    if searcher._space and (ranges or grids):
        raise BadInput("both OptunaSearch and param_space have ranges. Give them in one place.")
    if searcher._space and not (searcher.metric and searcher.mode):
        raise BadInput("OptunaSearch has its own space, so it needs its own metric and mode. Pass them to it.")
    if not searcher._space and not (ranges or grids):
        raise BadInput("OptunaSearch has nothing to search. Add ranges to param_space.")
    metric, mode = next(iter(modes.items())) if len(modes) == 1 else (None, None)
    try:
        searcher.set_search_properties(metric, mode, param_space)
    except ValueError as error:
        raise BadInput(f"OptunaSearch cannot search param_space: {error}") from None


def _translate_stop(stop: Any) -> Any:
    if stop is None or isinstance(stop, Mapping):
        return dict(stop or {})
    if type(stop) is stopper.CombinedStopper:
        return stopper.CombinedStopper(*map(_translate_stop, stop._stoppers))
    if isinstance(stop, tune.Stopper) and type(stop) not in TRIAL_STOPPERS:
        refuse(
            f"the stopper {type(stop).__name__}, which may need the results of all trials",
            "Set stop to a dict or a function, or use TuneConfig(time_budget_s=…)",
        )
    if not callable(stop):
        raise BadInput(f"stop is {stop!r:.80}, but must be a dict, a function or a tune.Stopper.")
    return stop


def _translate_limits(settings: Any, run: Any) -> dict[str, Any]:
    budget = settings.time_budget_s
    return {
        "budget_s": budget.total_seconds() if isinstance(budget, timedelta) else budget,
        "max_failed_trials": 0 if run.failure_config.fail_fast else None,
        "reuse_processes": bool(settings.reuse_actors),
    }


def _find_resources(experiment: Experiment) -> Any:
    trainable = experiment.trainable
    if isinstance(trainable, type):
        configs = [experiment.build_config(values) for values in experiment.variants or [{}]]
        resources, *others = map(trainable.default_resource_request, configs)  # type: ignore[attr-defined]
        resources = resources if all(other == resources for other in others) else others
    else:
        resources = getattr(trainable, "_resources", None)
    if resources is not None and not isinstance(resources, tune.PlacementGroupFactory):
        refuse("resources that depend on the config", "Pass a dict to tune.with_resources")
    return resources or tune.PlacementGroupFactory([{"CPU": 1}])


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
