"""The cells of an earlier table that a new one need not repeat: those whose own specs are equal."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.errors import JournalDamaged
from ripieno.orchestrator.search.comparison.cell_specs import configure_cell, get_compared_verb, plan_table
from ripieno.orchestrator.search.earlier_search import WarmStartInvalid, resolve_earlier_search
from ripieno.orchestrator.search.federated.trial_parameters import tests_every_point
from ripieno.orchestrator.search.strategy.trial_records import TUNING, Status, Trial
from ripieno.orchestrator.search.trial_settings_and_results import get_search_section
from ripieno.orchestrator.spec import Spec
from ripieno.trainers.tasks.source_code_hashes import find_changed_sources

UNUSED_KEYS = {
    *("search", "federate", "compare", "then", "format", "state", "storage", "keep_journal", "tracking", "callbacks"),
    *("resources", "environment", "schedule", "times", "threads", "loader", "profile", "allow_changed_data"),
    "deterministic",
}
"""The top-level keys that do not change what a cell means, or that `configure_cell` covers."""


def resolve_earlier_cells(spec: Spec) -> Spec:
    """Copy the cells that `extends` has into the spec, with this table's configurations. Raises WarmStartInvalid."""
    resolved = resolve_earlier_search(spec, select=partial(_select_cells, spec))
    if run := get_search_section(resolved).extends:
        _warn_of_changed_code(spec, RunFolder(Path(spec.state) / run))
    return resolved


def _warn_of_changed_code(spec: Spec, files: RunFolder) -> None:
    """Name the task's files that have changed. Only the user knows whether the earlier cells still hold."""
    with suppress(JournalDamaged):  # reading its cells has reported this
        started = JournalReader(files.journal).started()
        if started and (changed := find_changed_sources(spec.task, started.sources)):
            so = f"the cells that are reused from {files.run} are those of the earlier code"
            Warn.AS_WRITTEN.emit("task_changed", files=", ".join(changed), so=so)


def _select_cells(spec: Spec, earlier: Spec, trials: list[Trial]) -> list[Trial]:
    refuse = partial(WarmStartInvalid, str(get_search_section(spec).extends), key="extends")
    if not earlier.is_comparison:
        raise refuse("is no comparison; name a run that has made a table")
    if any(trial.status is Status.DONE and TUNING not in trial.config and not trial.final for trial in trials):
        raise refuse("is the table of an earlier release, which has not stored all of its curves; run the whole table")
    plan, old, new = plan_table(spec), _CellIdentity(earlier), _CellIdentity(spec)
    ended = [trial for trial in trials if trial.status in (Status.DONE, Status.DIVERGED, Status.FAILED)]
    known = {old.identify(trial.config): trial for trial in ended}

    def find(configs: list[dict[str, Any]], *, is_tuning: bool) -> list[Trial]:
        """A failed trial is run again, unless it is part of a tuning that has had a result."""
        found = [replace(trial, config=config) for config in configs if (trial := known.get(new.identify(config)))]
        has_result = is_tuning and any(trial.status is Status.DONE for trial in found)
        return [trial for trial in found if has_result or trial.status is not Status.FAILED]

    reused: list[Trial] = []
    for row in plan.rows:
        reused += (tuning := find(plan.list_tuning(row), is_tuning=True))
        if len(tuning) == len(row.candidates):
            reused += find(plan.list_cells(row, [*map(plan.rescore, tuning)]), is_tuning=False)
    if not reused and ended:
        row = plan.rows[0]
        first = (plan.list_tuning(row) or plan.list_cells(row, ()))[0]
        nearest = min((_list_differences(old.describe(t.config), new.describe(first)) for t in ended), key=len)
        raise refuse(f"has no finished cell of this table; the nearest differs in {', '.join(nearest) or 'its status'}")
    if len(reused) == plan.trials:
        raise refuse("already has every cell of this table; add a seed or a row")
    return reused


class _CellIdentity:
    """Describes the cells of one table by all that decides their results."""

    def __init__(self, spec: Spec) -> None:
        self._spec = spec
        self._shared = spec.model_dump(mode="json", exclude=UNUSED_KEYS)
        self._shared["the evaluations of the test split (compare.report)"] = tests_every_point(spec)

    def describe(self, config: Config) -> dict[str, Any]:
        verb, data = get_compared_verb(self._spec), configure_cell(self._spec, config)
        try:
            cell = Spec.model_validate(data).model_dump(mode="json", include={*data})  # with all defaults
        except ValueError:  # it has failed for this reason
            cell = data
        for key in ("registered_as", "min_workers", *(["workers"] if verb == "federate" else [])):
            cell[verb].pop(key, None)
        cell["inject"] = {"malicious": cell["inject"].get("malicious")}
        return {**self._shared, **cell, TUNING: TUNING in config}

    def identify(self, config: Config) -> str:
        return json.dumps(self.describe(config), sort_keys=True)


def _list_differences(old: Any, new: Any, name: str = "") -> list[str]:
    if not (isinstance(old, Mapping) and isinstance(new, Mapping)):
        return [name.removeprefix(".")] if old != new else []
    return [found for key in {**old, **new} for found in _list_differences(old.get(key), new.get(key), f"{name}.{key}")]
