"""Ray Tune's API on Ripieno: write `from ripieno import tune` instead of `from ray import tune`.

Names that this module does not define, such as `TuneConfig`, `uniform` and `report`, are Tune's own.
"""

from __future__ import annotations

import pickle
import sys
import warnings
from collections.abc import Callable, Mapping
from dataclasses import fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ray
import ray.tune

from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.running.script_cluster import choose_workers, find_ray_address
from ripieno.run_functions import resume, runs
from ripieno.searching import SearchResult, search

if TYPE_CHECKING:
    from ripieno.orchestrator.ray_tune.experiment import Experiment
    from ripieno.orchestrator.ray_tune.tuner_translation import Translation

__all__ = ["Tuner", "run", "with_parameters"]

_EXPERIMENT_FILE = "ripieno_tuner.pkl"
_TRIAL_NAMES = {"draw": {"int": [0, 2**31]}}  # the search's space; each trial replaces its configuration
_OLD_CHECKPOINT_OPTIONS = {"keep_checkpoints_num": "num_to_keep", "checkpoint_freq": "checkpoint_frequency"}
_REFUSED = ("run_experiments", "Experiment", "register_trainable", "register_env")


class Tuner:
    """Runs a Tune experiment as a search.

    Args:
        trainable: A function of a configuration, or a subclass of `tune.Trainable`.
        param_space: Constants and Tune's ranges.
        tune_config: The metric, the number of samples, the scheduler and the search algorithm.
        run_config: The name, the storage, the stopping conditions, and the handling of checkpoints and failures.
    """

    def __init__(
        self,
        trainable: Callable[..., Any] | None = None,
        *,
        param_space: dict[str, Any] | None = None,
        tune_config: ray.tune.TuneConfig | None = None,
        run_config: ray.tune.RunConfig | None = None,
    ) -> None:
        self._trainable = trainable
        self._param_space = {} if param_space is None else param_space
        self._tune_config = tune_config or ray.tune.TuneConfig()
        self._run_config = run_config or ray.tune.RunConfig()
        self._folder: Path | None = None
        self._is_restored = False

    def fit(self) -> ray.tune.ResultGrid:
        """Run all trials, or after `restore` the remaining ones.

        Returns:
            Tune's own result grid.

        Raises:
            BadInput: A setting is invalid or has no equivalent. Nothing was started.
            RunFailed: No trial is usable, or one failed with `fail_fast`.
        """
        return ray.tune.ResultGrid(self._run())

    def get_results(self) -> ray.tune.ResultGrid:
        """Read the results of a finished experiment, without running anything.

        Returns:
            Tune's own result grid.

        Raises:
            BadInput: The experiment has not started.
            RunFailed: It has not finished.
        """
        if self._folder is None:
            raise BadInput("this Tuner has no results. Call its fit(), or Tuner.restore(path).")
        return ray.tune.ResultGrid(
            _analyze(_load_experiment(self._folder), SearchResult.load("last", state=self._folder))
        )

    @classmethod
    def can_restore(cls, path: str | Path) -> bool:
        """Check for an experiment that `restore` can continue.

        Args:
            path: The experiment's folder, `storage_path/name`.

        Returns:
            True if it holds a search of `ripieno.tune`.
        """
        folder = Path(path).expanduser()
        return (folder / _EXPERIMENT_FILE).is_file() and bool(runs(state=folder))

    @classmethod
    def restore(
        cls, path: str | Path, trainable: Callable[..., Any] | None = None, param_space: Any = None, **options: Any
    ) -> Tuner:
        """Open the latest search of an experiment.

        Args:
            path: The experiment's folder, `storage_path/name`.
            trainable: As in Tune, it must be the original one. The search continues with its stored copy.
            param_space: Likewise.
            **options: Tune's other options, which must have their defaults.

        Returns:
            A tuner whose `fit` resumes the search.

        Raises:
            BadInput: The folder has no such search, or an option is set.
        """
        from ripieno.orchestrator.ray_tune.scheduler_translation import refuse

        for name, value in options.items():
            if bool(value) != (name == "resume_unfinished"):
                refuse(f"Tuner.restore({name}={value!r})")
        if not cls.can_restore(path):
            raise BadInput(f"{path} holds no search of ripieno.tune. Pass the folder storage_path/name.")
        tuner = cls(trainable)
        tuner._folder = Path(path).expanduser().absolute()
        tuner._is_restored = True
        return tuner

    def _run(self) -> ray.tune.ExperimentAnalysis:
        from ripieno.orchestrator.ray_tune.tuner_translation import translate_tuner
        from ripieno.orchestrator.running.script_call_identity import identify_by

        if self._is_restored and self._folder is not None:
            resume("last", state=self._folder, ray_address=find_ray_address(None))
            return _analyze(_load_experiment(self._folder), SearchResult.load("last", state=self._folder))
        translation = translate_tuner(self._trainable, self._param_space, self._tune_config, self._run_config)
        options = translation.options
        per_worker = options["resources"]["per_worker"]
        options["workers"] = choose_workers(options["workers"], per_worker, find_ray_address(None))
        self._folder = Path(options["state"])
        _store_experiment(translation.experiment, self._folder)
        with identify_by(self._trainable, self._param_space):
            result = _search(translation)
        self._folder = result.outcome.folder.parent  # a restarted script continues in its earlier folder
        analysis = _analyze(translation.experiment, result)
        if self._run_config.verbose != 0:
            print(f"trials {dict(result.outcome.rows)['trials']}; in {result.outcome.folder}", file=sys.stderr)
        _warn_of_problems(translation.experiment, analysis)
        return analysis


def run(run_or_experiment: Callable[..., Any], **options: Any) -> ray.tune.ExperimentAnalysis:
    """Run an experiment through Tune's older interface.

    Args:
        run_or_experiment: The trainable.
        **options: `config`, `resources_per_trial`, `raise_on_failed_trial`, and the fields of `TuneConfig`,
            `RunConfig` and `FailureConfig`.

    Returns:
        Tune's own analysis of the trials.

    Raises:
        BadInput: As for `Tuner.fit`.
        RunFailed: As for `Tuner.fit`.
        ray.tune.TuneError: A trial failed, and `raise_on_failed_trial` is not False.
    """
    from ripieno.orchestrator.ray_tune.scheduler_translation import refuse

    def take(kind: Any) -> Any:
        return kind(**{field.name: options.pop(field.name) for field in fields(kind) if field.name in options})

    trainable = run_or_experiment
    if (resources := options.pop("resources_per_trial", None)) and callable(trainable):
        trainable = ray.tune.with_resources(trainable, resources)
    for old, new in _OLD_CHECKPOINT_OPTIONS.items():
        if old in options:
            options[new] = options.pop(old)
    options["checkpoint_config"] = options.get("checkpoint_config") or take(ray.tune.CheckpointConfig)
    options["failure_config"] = take(ray.tune.FailureConfig)
    raises = options.pop("raise_on_failed_trial", True)
    tuner = Tuner(
        trainable,
        param_space=options.pop("config", None),
        tune_config=take(ray.tune.TuneConfig),
        run_config=take(ray.tune.RunConfig),
    )
    for name, value in options.items():
        if value:
            refuse(f"tune.run({name}=…)")
    analysis = tuner._run()
    if raises and (failed := [trial for trial in analysis.trials if trial.status == "ERROR"]):
        raise ray.tune.TuneError("Trials did not complete", failed)
    return analysis


def with_parameters(trainable: Callable[..., Any], **parameters: Any) -> Callable[..., Any]:
    """Pass more arguments to a trainable. They are pickled with it, and sent to each worker once.

    Args:
        trainable: A function, or a subclass of `tune.Trainable`.
        **parameters: Keyword arguments of the function, or of the class's `setup`.

    Returns:
        A trainable that needs only its configuration.
    """
    if isinstance(trainable, type):
        original: Any = trainable

        def setup(self: Any, config: Mapping[str, Any]) -> None:
            original.setup(self, config, **parameters)

        return type(trainable.__name__, (trainable,), {"setup": setup})

    def call(config: Mapping[str, Any]) -> Any:
        return trainable(config, **parameters)

    call.__name__ = getattr(trainable, "__name__", "trainable")
    vars(call)["_resources"] = getattr(trainable, "_resources", None)
    return call


def __getattr__(name: str) -> Any:
    if name in _REFUSED:
        raise AttributeError(f"ripieno.tune does not support tune.{name}. Pass the trainable itself to tune.Tuner")
    if name.startswith("__") or not hasattr(ray.tune, name):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(ray.tune, name)


def _search(translation: Translation) -> SearchResult:
    from ripieno.orchestrator.ray_tune.trial_objective import TuneObjective
    from ripieno.orchestrator.search_objectives.optuna_user_study import add_trials, attach_study

    experiment, options, study = translation
    objective = TuneObjective(experiment)
    with warnings.catch_warnings():
        if not experiment.metrics:
            warnings.filterwarnings("ignore", "all .* trials have the same")
        if study is None:
            return search(objective, _TRIAL_NAMES, **options)
        attached, section = attach_study(objective, study)
        result = search(replace(attached, pruner=None), **{**section, **options})
    add_trials(study, result.to_optuna().trials, result.trials.drop_columns("user_attrs").to_pylist())
    return result


def _store_experiment(experiment: Experiment, folder: Path) -> None:
    """Save what `restore` needs to read the results."""
    from ripieno.orchestrator.errors import ObjectiveNotPicklable
    from ripieno.orchestrator.ray_tune.scheduler_translation import refuse
    from ripieno.orchestrator.search_objectives.objective_pickling import dump_bytes

    try:
        whole = dump_bytes(experiment) if ray.is_initialized() else b""
        stored = dump_bytes(replace(experiment, trainable=None, stop=None))
    except Exception as error:  # the user's objects may raise anything
        raise ObjectiveNotPicklable(experiment.name, f"{type(error).__name__}: {error}") from error
    if b"ray._raylet" in whole or b"_deserialization_helper" in whole:
        refuse("Ray's object references and actors in a trial", "Pass the values themselves to tune.with_parameters")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / _EXPERIMENT_FILE).write_bytes(stored)
    except OSError as error:
        raise BadInput(f"{folder} cannot be written: {error.strerror}. Set RunConfig(storage_path=…).") from None


def _load_experiment(folder: Path) -> Experiment:
    experiment: Experiment = pickle.loads((folder / _EXPERIMENT_FILE).read_bytes())
    return experiment


def _analyze(experiment: Experiment, result: SearchResult) -> ray.tune.ExperimentAnalysis:
    from ripieno.orchestrator.ray_tune.result_analysis import SearchAnalysis
    from ripieno.orchestrator.storage.run_folder import RunFolder

    return SearchAnalysis(experiment, RunFolder(result.outcome.folder), result.trials.to_pylist())


def _warn_of_problems(experiment: Experiment, analysis: ray.tune.ExperimentAnalysis) -> None:
    if failed := [trial for trial in analysis.trials if trial.status == "ERROR"]:
        warnings.warn(f"{len(failed)} trials failed; the first with {failed[0].get_error()}", stacklevel=4)
    if experiment.schedule.mutations and not any(trial.checkpoint for trial in analysis.trials):
        warnings.warn("no trial reported a checkpoint, so PopulationBasedTraining changed nothing", stacklevel=4)
