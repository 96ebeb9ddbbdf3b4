"""`ripieno.search`: a search over a function or command in one call."""

from __future__ import annotations

import json
import re
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from ripieno._api.run_functions import STATE, run
from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.runs.location.entry_points import PYTHON_SEARCH, delegate

if TYPE_CHECKING:
    import optuna
    import pyarrow as pa

    from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
    from ripieno.orchestrator.search.trials.advisor_handover import Handover

_CHECKPOINT_TAG = "ripieno.chosen_checkpoint"


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The result of a search.

    Attributes:
        best_config: The configuration of the best trial.
        best_value: Its value of the search's metric, or the mean over its seeds if the space has a `seed`.
        trials: One row per trial, as in `results/trials.arrow`.
        outcome: The outcome of the run, with its name and folder.
        is_partial: The search has not finished, so these are its trials so far.
    """

    best_config: dict[str, Any]
    best_value: float
    trials: pa.Table
    outcome: Outcome
    is_partial: bool = False

    @classmethod
    def load(cls, run: str, *, state: Path | str = STATE, so_far: bool = False) -> SearchResult:
        """Read the result of a search, such as one from `ripieno run`.

        Args:
            run: The run's ID, a unique prefix of it, or "last".
            state: The state folder.
            so_far: Also read a search that is running, was stopped or killed, or has failed.

        Returns:
            The result. Its `best_config` has labels in place of Python objects.

        Raises:
            NoSuchRun: No search matches.
            RunFailed: The search has not finished, or with `so_far`, no trial has ended with a value.
        """
        from ripieno.orchestrator.engine.storage.run_lookup import find_run
        from ripieno.orchestrator.engine.storage.uris import require_path
        from ripieno.orchestrator.errors import RunFailed
        from ripieno.orchestrator.records.run_status import read_status_or_damage
        from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome

        folder = find_run(require_path("state", state), run, "search").resolve()
        outcome = read_status_or_damage(folder).outcome if so_far else load_outcome(folder)
        if outcome is not None and outcome.outcome == "done":
            return _read_result(outcome)
        if so_far:
            return _read_partial_result(folder)
        problem = f"has no result: {outcome.reason}" if outcome and outcome.reason else "has not finished"
        raise RunFailed(
            f"the search {folder.name} {problem.rstrip('.')}. Wait for it, resume it, or read its trials so far with "
            "SearchResult.load(run, so_far=True)"
        )

    @property
    def best_checkpoint(self) -> Path | None:
        """The folder with the last checkpoint that the best trial reported in this run, if any.

        For a partial result, it is a copy that must not be modified.

        Raises:
            BadInput: The search has freed the checkpoint since this result was loaded. Load it again.
        """
        from ripieno.orchestrator.engine.storage.run_folder import RunFolder
        from ripieno.orchestrator.runtime.models.trial_checkpoints import copy_checkpoint

        files = RunFolder(self.outcome.folder)
        if ref := self.outcome.tags.get(_CHECKPOINT_TAG):
            return copy_checkpoint(files, ref)
        folder = files.locate_trial_checkpoint(int(self.outcome.tags["ripieno.chosen_trial"]))
        return folder if folder.is_dir() else None

    @property
    def best_folder(self) -> Path | None:
        """The best trial's own folder in this run, if it has one. It is a Hydra application's output folder."""
        folder = self.outcome.folder / "trials" / self.outcome.tags["ripieno.chosen_trial"]
        return folder if folder.is_dir() else None

    @property
    def failed_leaders(self) -> list[int]:
        """The trials that were ahead of the best one, but failed after a promotion or a restart."""
        return list(json.loads(self.outcome.tags.get("ripieno.failed_leaders", "[]")))

    def to_optuna(self, storage: str | None = None, study_name: str | None = None) -> optuna.Study:
        """Convert the trials to an Optuna study, for Optuna's plots and dashboard.

        Args:
            storage: A database URL such as "sqlite:///optuna.db". By default, the study is in memory.
            study_name: A name that the storage does not have yet. By default, the run's ID.

        Returns:
            The study. Stopped trials are PRUNED, and other metrics are user attributes.
        """
        from ripieno.orchestrator.engine.journal.reader import JournalReader
        from ripieno.orchestrator.engine.storage.run_folder import RunFolder
        from ripieno.orchestrator.records.stored_trials import read_search_spec
        from ripieno.orchestrator.search.earlier_search import parse_trials
        from ripieno.orchestrator.search.results.optuna_study import convert_to_study

        files = RunFolder(self.outcome.folder)
        section = read_search_spec(files).search
        started = JournalReader(files.journal, files.run).started()
        assert section is not None
        assert started is not None
        began = datetime.fromisoformat(started.started_at).astimezone().replace(tzinfo=None)
        trials = parse_trials(section, self.trials)
        return convert_to_study(section, trials, began, storage=storage, study_name=study_name or files.run)

    def __repr__(self) -> str:
        best = f"best_value={self.best_value}, best_config={self.best_config}"
        return f"SearchResult(run={self.outcome.run!r}, {best}{', is_partial=True' if self.is_partial else ''})"


def search(
    objective: Callable[[Any], Any] | str | Sequence[str],
    space: Mapping[str, Any] | None = None,
    *,
    study: optuna.Study | None = None,
    ray_address: str | None = None,
    **options: Any,
) -> SearchResult:
    """Search for the configuration with which a function or command does best.

    Args:
        objective: A function that takes a configuration and returns metrics, its name as `module:function`, or a
            command as a list of arguments. A function from a script or notebook, a closure or a partial is pickled with
            the values that it uses, and stored with the run.
        space: The range of each parameter, as in `search.space`. For a function, it may also hold any Python values,
            constants, nested dicts and Ray Tune's ranges. Without it, the function receives an Optuna trial.
        study: An Optuna study, whose sampler, pruner, directions and trials an Optuna objective uses. Its storage
            has each trial as soon as that ends.
        ray_address: host:port of a Ray cluster, or "local" for this machine. Default: the cluster that the script
            is connected to, or else `RAY_ADDRESS`. On a cluster, the search starts with the workers that fit.
        **options: Other keys of the `search` section, such as `metric`, `trials`, `method` and `workers` (default: 1),
            and top-level keys of a spec, such as `resources`, `seed` and `tracking`.

    Returns:
        The best configuration and all trials.

    Raises:
        SpecInvalid: An option or the objective is invalid. Nothing was started.
        BadInput: The function cannot be pickled, or an option contradicts `study`.
        RunFailed: No trial is usable, or more failed than `max_failed_trials` or `fail_early` allows.

    Example:
        ```python
        import ripieno

        def objective(config):
            return {"loss": (config["x"] - 2) ** 2}

        if __name__ == "__main__":
            result = ripieno.search(objective, {"x": ripieno.Int(1, 3)}, metric="loss", method="grid")
            print(result.best_config)  # {'x': 2}
        ```
    """
    if study is not None:
        return _search_study(objective, study, {**options, "space": space, "ray_address": ray_address})
    from ripieno.orchestrator.runs.from_python.script_calls import describe_call
    from ripieno.orchestrator.runs.from_python.script_cluster import allow_fewer_workers
    from ripieno.orchestrator.runs.location.decision import choose_location
    from ripieno.orchestrator.search.trials.python_values import DecodingObjective, PythonValues
    from ripieno.orchestrator.spec import Spec

    shared = {key: options.pop(key) for key in Spec.model_fields if key in options and key not in ("search", "command")}
    values = PythonValues()
    section = {"workers": 1, **options, "space": values.encode_space({} if space is None else space)}
    call = describe_call(PYTHON_SEARCH, ray_address)
    address = choose_location(call).cluster.value
    if type(section["workers"]) is int and "min_workers" not in section:
        section["workers"] = allow_fewer_workers(section["workers"], address)
    if values.grid_points > 1:
        section = {"trials": values.count_grid(section["space"]), **section}
    if isinstance(queued := options.get("enqueue"), list | tuple):
        section["enqueue"] = [values.encode_config(item) if isinstance(item, Mapping) else item for item in queued]
    with TemporaryDirectory(prefix="ripieno-") as folder, delegate(call):
        if callable(objective) or (isinstance(objective, str) and values.is_needed):
            name = getattr(getattr(objective, "func", objective), "__name__", type(objective).__name__)
            function: Any = DecodingObjective(objective, values) if values.is_needed else objective
            name = objective.rpartition(":")[2] if isinstance(objective, str) else name
            section["objective"] = _pickle_function(function, name, Path(folder))
        else:
            section |= {"objective": objective} if isinstance(objective, str) else {"command": list(objective)}
        result = _read_result(run({**shared, "search": section}, ray_address=ray_address or address))
    if callable(objective):
        _take_over_state(function, result.outcome)
    for label, text in result.outcome.rows:
        if label == "warning":
            warnings.warn(text, stacklevel=_find_caller_level())
    return replace(result, best_config=values.decode_config(result.best_config))


def _take_over_state(objective: Callable[[Any], Any], outcome: Outcome) -> None:
    """Give the script's objective the state that its trials have left, as if they had run in this process."""
    from ripieno.orchestrator.engine.storage.run_folder import RunFolder
    from ripieno.orchestrator.search.trials.kept_state import STATE_FILE, STATE_FOLDER, KeptState, StateLost

    if (folder := RunFolder(outcome.folder).results / STATE_FOLDER).is_dir():
        try:
            KeptState(objective, is_optuna=True).restore(folder / STATE_FILE)
        except StateLost as lost:
            message = f"your script lacks some of the state that the trials have kept, because {lost}"
            Warn.DELAYED.issue(message, stacklevel=_find_caller_level())


def _find_caller_level() -> int:
    """Return the `stacklevel` of the first caller outside this module."""
    level = 1
    while sys._getframe(level).f_globals is globals():
        level += 1
    return level


def _search_study(objective: Any, study: optuna.Study, options: Mapping[str, Any]) -> SearchResult:
    import optuna

    from ripieno.orchestrator.errors import BadInput
    from ripieno.orchestrator.runs.from_python.script_call_identity import identify_by
    from ripieno.orchestrator.search.trials.advisor_handover import Handover
    from ripieno.orchestrator.search.trials.optuna.optuna_remote_trial import RemoteStudyObjective
    from ripieno.orchestrator.search.trials.optuna.optuna_study_advisor import StudyAdvisor
    from ripieno.orchestrator.spec.search_section import DEFAULT_TRIALS, MAX_TRIALS

    if not isinstance(study, optuna.Study):
        raise BadInput(f"study is {study!r:.80}, but must be the result of optuna.create_study or optuna.load_study.")
    if not callable(objective):
        raise BadInput(f"the objective is {objective!r:.80}, but a study needs the function itself.")
    mode, *other_modes = (direction.name[:3].lower() for direction in study.directions)
    objectives = {f"value_{number}": other for number, other in enumerate(other_modes, start=1)}
    sampler = type(study.sampler).__name__
    section = {
        "advisor": "optuna",
        "optuna_sampler": sampler,
        "method": "random",
        "mode": mode,
        "objectives": objectives,
    }
    if clashes := [key for key in (*section, "space", "extends", "enqueue") if options.get(key) is not None]:
        raise BadInput(f"{clashes[0]} cannot be combined with study, which decides it. Remove {clashes[0]}.")
    has_budget = any(map(options.get, ("budget_s", "budget_steps", "budget_gpu_s")))
    handover = Handover(StudyAdvisor(study, options.get("trials", MAX_TRIALS if has_budget else DEFAULT_TRIALS)))
    function = RemoteStudyObjective(objective, list(objectives))
    with identify_by(objective):
        result = run_advised(handover, lambda: search(function, **{**options, **section, "enqueue": []}).outcome)
    if result is None:
        raise KeyboardInterrupt
    return _read_result(result)


def run_advised(handover: Handover, execute: Callable[[], Outcome]) -> Outcome | None:
    """Start or resume a search with the script's objects. Return None if Ctrl-C has stopped it. Raises RunFailed."""
    from ripieno.orchestrator.errors import RunFailed
    from ripieno.orchestrator.runs.lifecycle.advisor_attachment import restore_advisor
    from ripieno.orchestrator.search.trials.advisor_handover import hand_over

    advisor = handover.advisor
    try:
        with hand_over(handover):
            outcome = _read_result(execute()).outcome
    except RunFailed as failed:
        if handover.was_interrupted:
            return None
        raise failed from advisor.failure[1] if advisor and advisor.failure else None
    if advisor and not handover.was_opened:
        restore_advisor(advisor, outcome.folder)
    return outcome


def _pickle_function(function: Callable[..., Any], name: str, folder: Path) -> str:
    """Write a function to a file and return its path. One that workers can import is stored as a reference."""
    from ripieno.orchestrator.errors import ObjectiveNotPicklable
    from ripieno.orchestrator.search.trials.objective_pickling import dump_bytes

    name = re.sub(r"\W", "", name)
    file = folder / f"{name[:100] or 'objective'}.pkl"
    try:
        file.write_bytes(dump_bytes(function))
    except OSError:
        raise
    except Exception as error:  # the user's objects may raise anything
        raise ObjectiveNotPicklable(name, f"{type(error).__name__}: {error}") from error
    return str(file)


def _read_partial_result(folder: Path) -> SearchResult:
    from ripieno.orchestrator.engine.storage.run_folder import RunFolder
    from ripieno.orchestrator.errors import RunFailed
    from ripieno.orchestrator.records.run_status import read_status_or_damage
    from ripieno.orchestrator.records.stored_trials import read_stored_trials
    from ripieno.orchestrator.records.summary.run_outcome_types import Outcome

    trials = read_stored_trials(RunFolder(folder))
    best = next((row for row in trials.rows if row.rank == 1), None)
    if best is None or best.value is None:
        raise RunFailed(f"no trial of the search {folder.name} has ended with a value. Wait for one, or resume it")
    found = read_status_or_damage(folder)
    outcome = found.outcome
    if outcome is None or found.status == "running":
        ended = sum(row.status != "running" for row in trials.rows)
        elapsed_s = max(row.ended_s for row in trials.rows)
        reason = f"the search was {found.status} when it was read"
        outcome = Outcome(folder.name, folder, "interrupted", {}, 0, ended, "trials", elapsed_s, 1.0, reason=reason)
    value = best.value if best.mean is None else best.mean
    tags = {**outcome.tags, "ripieno.chosen_trial": str(best.trial), "ripieno.chosen": json.dumps(best.config)}
    if not trials.has_results and isinstance(ref := trials.log.saved.get(best.trial), str):
        tags[_CHECKPOINT_TAG] = ref
    return SearchResult(dict(best.config), value, trials.table, replace(outcome, tags=tags), is_partial=True)


def _read_result(outcome: Outcome) -> SearchResult:
    from ripieno.orchestrator.engine.storage.run_folder import RunFolder
    from ripieno.orchestrator.errors import RunFailed
    from ripieno.orchestrator.records.stored_trials import read_stored_trials

    if outcome.outcome != "done" or "ripieno.chosen" not in outcome.tags:
        raise RunFailed(f"the search {outcome.run} has no result: {outcome.reason or dict(outcome.rows)}")
    trials = read_stored_trials(RunFolder(outcome.folder)).table
    (chosen,) = trials.slice(int(outcome.tags["ripieno.chosen_trial"]), 1).to_pylist()
    value = chosen["value"] if chosen.get("mean") is None else chosen["mean"]
    return SearchResult(json.loads(outcome.tags["ripieno.chosen"]), value, trials, outcome)
