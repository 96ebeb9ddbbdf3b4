"""The sources of `ripieno.merge`, from a script's search results to the entries of `merge.sources`."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ripieno._shared.pickled_code import load_pickle
from ripieno.orchestrator.engine.core.objective_function_trial_requests import PICKLE
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.records.stored_trials import read_search_spec
from ripieno.orchestrator.runs.lifecycle.advisor_attachment import read_given_bytes
from ripieno.orchestrator.runtime.models.model_reference_resolution import (
    SEARCH_REFERENCE,
    FoundModel,
    extract_checkpoint,
)
from ripieno.orchestrator.runtime.models.trial_arguments import select_arguments
from ripieno.orchestrator.runtime.models.trial_checkpoints import (
    TrialCheckpoint,
    find_search,
    list_best_trials,
    select_numbers,
)
from ripieno.orchestrator.runtime.models.trial_labels import mark_labels, read_options
from ripieno.orchestrator.search.trials.python_values import DecodingObjective, PythonValues
from ripieno.trainers.tasks.factory_task import identify_argument


@dataclass
class ScriptSources:
    """A collector of sources.

    Attributes:
        entries: The value of `merge.sources`.
        searches: The searches whose best trials were added.
        rebuilt: The trials' models, with the arguments that were selected for them.
        originals: See `TaskFunctions`.
    """

    factory: Callable[..., Any]
    state: Path
    weights_in: str | None
    so_far: bool = False
    entries: list[Any] = field(default_factory=list)
    searches: list[RunFolder] = field(default_factory=list)
    rebuilt: list[FoundModel] = field(default_factory=list)
    originals: dict[str, Any] = field(default_factory=dict)
    _labels: PythonValues = field(default_factory=PythonValues)

    def add(self, source: Any, top: int | None) -> None:
        """Add a search's `top` trials, or one model. Raises BadInput."""
        if hasattr(source, "experiment_path"):
            self._add_experiment(source, top)
        elif hasattr(source, "best_config") and hasattr(source, "outcome"):
            files = RunFolder(source.outcome.folder)
            decode = _load_space_values(files).decode_config
            self._add_search(files, top, lambda trial: decode(trial.config))
        elif isinstance(source, str) and source.startswith("search:"):
            self._add_reference(source, top)
        elif hasattr(source, "checkpoint") and hasattr(source, "config"):
            folder = Path(source.checkpoint.path if source.checkpoint else source.path)
            run = next((parent for parent in folder.parents if RunFolder(parent).journal.exists()), "")
            scores = select_numbers(getattr(source, "metrics", None) or {})
            self._add_trial(TrialCheckpoint(str(folder), folder, source.config, scores=scores), str(run))
        elif isinstance(source, Mapping) and "path" in source:
            arguments = {"model": self._encode(source["model"])} if source.get("model") else {}
            self.entries.append({**source, "path": os.fspath(source["path"]), **arguments})
        elif isinstance(source, str | os.PathLike):
            self.entries.append(os.fspath(source))
        else:
            raise BadInput(
                f"a source is of type {type(source).__name__}. Pass the result of a search, a Tune trial, a path or a "
                "reference such as run:NAME."
            )

    def _add_reference(self, source: str, top: int | None) -> None:
        match = SEARCH_REFERENCE.fullmatch(source.removeprefix("search:"))
        if match is None or (match["top"] and top):
            raise BadInput(f"{source!r} must be search:RUN/top:N with N >= 1, or search:RUN if top is given.")
        count = int(match["top"]) if match["top"] else top
        files = find_search(self.state, match["run"])
        options = read_options(files)
        self._add_search(files, count, lambda trial: mark_labels(trial.config, options))

    def _add_experiment(self, results: Any, top: int | None) -> None:
        """Add trials of a `ResultGrid` or `ExperimentAnalysis`, which has their configurations' Python objects."""
        try:
            files = find_search(self.state, results.experiment_path)
        except BadInput:
            raise BadInput(
                f"{results.experiment_path} holds no search of ripieno.tune. Pass a list of the results to merge."
            ) from None
        if hasattr(results, "trials"):
            configs = {trial.trial_id: trial.last_result.get("config", trial.config) for trial in results.trials}
        else:
            configs = {result.metrics.get("trial_id"): result.config for result in results if result.metrics}
        self._add_search(files, top, lambda trial: configs.get(trial.trial_id) or trial.config)

    def _add_search(
        self, files: RunFolder, top: int | None, get_config: Callable[[TrialCheckpoint], Mapping[str, Any]]
    ) -> None:
        self.searches.append(files)
        if not read_search_spec(files).searches_objective:
            self.entries.append(f"search:{files.path.resolve()}" + (f"/top:{top}" if top else ""))
            return
        for trial in list_best_trials(files, top, so_far=self.so_far):
            self._add_trial(trial._replace(config=get_config(trial)), str(files.path.resolve()))

    def _add_trial(self, trial: TrialCheckpoint, run: str) -> None:
        selection = select_arguments(self.factory, trial.config, {})
        arguments = self._encode(selection.arguments)
        found = extract_checkpoint(trial.name, trial.folder, self.weights_in)  # fails before any data is pickled
        self.rebuilt.append(found._replace(arguments=arguments, selection=selection, scores=trial.scores))
        self.entries.append({"path": str(trial.folder), "name": trial.name, "model": arguments, "run": run})

    def _encode(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        encoded = {name: self._labels.encode_value(name, value) for name, value in arguments.items()}
        self.originals |= {identify_argument(name, encoded[name]): value for name, value in arguments.items()}
        return encoded


def _load_space_values(files: RunFolder) -> PythonValues:
    """Return the translation of a search's space, which is stored with its pickled objective."""
    search = read_search_spec(files).search
    objective = load_pickle(read_given_bytes(files.path, PICKLE)) if search and search.pickled else None
    return objective.values if isinstance(objective, DecodingObjective) else PythonValues()
