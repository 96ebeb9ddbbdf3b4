"""The Tune experiments of release 0.3.0, whose searcher and scheduler were translated to a search method."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from ripieno._shared.pickled_code import load_pickle
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.search.trials.objective_pickling import dump_bytes
from ripieno.orchestrator.search.tune.result_unpickling import load_with_stand_ins
from ripieno.orchestrator.search.tune_0_3.result_analysis import SearchAnalysis

EXPERIMENT_FILE = "ripieno_tuner.pkl"


def is_stored(experiment: Path) -> bool:
    return (experiment / EXPERIMENT_FILE).is_file()


def analyze(folder: Path, rows: Sequence[Mapping[str, Any]]) -> SearchAnalysis:
    """Return the analysis of a finished run, given the rows of its trial table."""
    return SearchAnalysis(load_with_stand_ins((folder.parent / EXPERIMENT_FILE).read_bytes()), RunFolder(folder), rows)


def replace_trainable(trainable: Any, stored: bytes) -> bytes:
    """Return a pickled objective with another trainable, if one is given."""
    if trainable is None:
        return stored
    whole = load_pickle(stored)
    objective = getattr(whole, "func", whole)  # with OptunaSearch, it is wrapped
    objective.experiment = replace(objective.experiment, trainable=trainable)
    return dump_bytes(whole)
