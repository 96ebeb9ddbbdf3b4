"""Model lineage: the runs whose models a run started from, as MLflow tags and model links."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple, Protocol

from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.runtime.models.model_reference_resolution import MLFLOW
from ripieno.orchestrator.runtime.result_files.final_results_payload import ParentRun
from ripieno.orchestrator.runtime.result_files.result_writer_interface import FinishedRun
from ripieno.orchestrator.runtime.result_files.run_id_file import load_identity
from ripieno.orchestrator.spec import Spec

KEPT_TRIAL = re.compile(r".+/[0-9]+-(?P<key>trial-[0-9]+)")
"""Name of a model that a search kept; see `sources`."""


class LocatedRun(Protocol):
    """A run's folder and spec."""

    @property
    def files(self) -> RunFolder: ...
    @property
    def spec(self) -> Spec: ...


class Lineage(NamedTuple):
    """Parent models, and the tags ripieno.parents and ripieno.parents.mlflow: JSON lists, omitted if empty."""

    tags: Mapping[str, str]
    parents: tuple[ParentRun, ...]


def build_lineage(finished: LocatedRun, local_runs: Iterable[tuple[str, str]], external: Iterable[str] = ()) -> Lineage:
    """Build a run's lineage.

    Args:
        local_runs: (run, model name) pairs. A run in another state folder is given by its absolute path. Their
            MLflow IDs are added if known.
        external: MLflow run IDs of other parents.
    """
    state, models = finished.files.state, list(local_runs)
    names = list(dict.fromkeys(run for run, _ in models))
    ids = {name: load_identity(state / name, finished.spec.tracking_uri(state)) for name in names}
    others = list(external)
    tags = {
        "ripieno.parents": [Path(name).name for name in names],
        "ripieno.parents.mlflow": [*others, *filter(None, ids.values())],
    }
    parents = [
        *map(ParentRun, others),
        *(ParentRun(ids[run], _parse_trial_key(name)) for run, name in models if ids[run]),
    ]
    return Lineage({tag: json.dumps(runs) for tag, runs in tags.items() if runs}, tuple(parents))


def build_start_lineage(finished: FinishedRun, start: str | None) -> Lineage:
    """Build the lineage for a spec's `start` value. A plain file has none."""
    kind, _, name = (start or "").partition(":")
    if kind == "run":
        return build_lineage(finished, [(name, "")])
    return build_lineage(finished, [], [name] if f"{kind}:" == MLFLOW else [])


def _parse_trial_key(name: str) -> str:
    kept = KEPT_TRIAL.fullmatch(name)
    return kept["key"] if kept else ""
