"""Trials of an earlier search, used to warm-start a new one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from math import isfinite
from pathlib import Path
from typing import Any

import pyarrow as pa

from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.searching.search_space import Choice, Parameter, Space
from ripieno.orchestrator.searching.space_parsing import read_space
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.search_section import KnownTrial, Search
from ripieno.orchestrator.spec.stored_spec_loading import read_stored
from ripieno.orchestrator.storage.run_folder import RunFolder
from ripieno.orchestrator.storage.run_lookup import find_run
from ripieno.orchestrator.verbs.search.results.trial_table_rows import format_config_value

CONFIG = "config."
BEST, NEWEST = 25, 275  # trials to keep; no sampler uses more


class WarmStartInvalid(BadInput):
    """The trials of `run` cannot warm-start this search."""

    def __init__(self, run: str, problem: str) -> None:
        super().__init__(run, problem)
        self.run, self.problem = run, problem

    def __str__(self) -> str:
        return f"search.start_from: {self.run} {self.problem}"


def load_earlier_trials(spec: Spec, search: Search, space: Space) -> list[KnownTrial]:
    """Return the trials of `search.start_from` that lie in this search space, in start order.

    Raises NoSuchRun, SourceMissing or WarmStartInvalid.
    """
    run, state = str(search.start_from), Path(spec.state)
    if run.startswith("mlflow:"):
        from ripieno.orchestrator.models.model_reference_resolution import download_search  # imports torch

        files = download_search(run, spec.tracking_uri(state))
    else:
        files = RunFolder(find_run(state, run, "search"))
        run = files.run
    file = files.results / "trials.arrow"
    if not file.exists():
        raise WarmStartInvalid(run, "has no saved trials; use a search that has finished")
    try:
        before = read_stored(files.spec).search
        table = pa.ipc.open_file(str(file)).read_all()
    except (OSError, ValueError) as error:  # includes pyarrow and pydantic errors
        reason = str(error).partition("\n")[0]
        raise WarmStartInvalid(run, f"has an unreadable trials table: {reason}") from None
    assert before is not None, "only a search leaves trials"
    if (before.metric, before.direction) != (search.metric, search.direction):
        raise WarmStartInvalid(
            run,
            f"optimized {before.metric} ({before.direction}), not {search.metric} ({search.direction}); use a search "
            "with the same search.metric and search.mode",
        )
    rows = [row for row in table.to_pylist() if row["value"] is not None and isfinite(row["value"])]
    parameters = read_space(before.space)[0].parameters
    configs = [(dict(_parse_config(row, parameters)), row["value"]) for row in rows]
    known = [KnownTrial(config=config, value=value) for config, value in configs if config in space]
    if not known:
        searched = ", ".join(sorted({name.removeprefix(CONFIG) for row in rows for name in row if CONFIG in name}))
        raise WarmStartInvalid(
            run,
            f"searched a different space ({searched}), and none of its trials lies in search.space; widen "
            "search.space, or remove search.start_from",
        )
    sign = -1 if search.direction == "max" else 1
    best = sorted(range(len(known)), key=lambda number: (sign * known[number].value, number))[:BEST]
    return [known[number] for number in sorted({*best, *range(len(known))[-NEWEST:]})]


def _parse_config(row: Mapping[str, Any], parameters: Sequence[Parameter]) -> Iterator[tuple[str, Any]]:
    """Rebuild a trial's configuration from its row, given the parameters of the search that wrote it.

    The table alone is ambiguous: null is an inactive parameter or the choice `null`, a column of mixed types is JSON
    text, and integers beside floats become floats.
    """
    for parameter in parameters:
        if (column := CONFIG + parameter.name) not in row:
            continue
        cell = row[column]
        options = parameter.domain.options if isinstance(parameter.domain, Choice) else ()
        matches = [option for option in options if option.is_(cell)] or [
            option for option in options if cell in (option.value, format_config_value(option.value))
        ]
        yield parameter.name, matches[0].value if matches else cell
        yield from _parse_config(row, matches[0].then if matches else ())
