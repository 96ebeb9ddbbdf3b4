"""The result files of earlier releases' searches, which may also come from MLflow without the rest of their run."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from ripieno.orchestrator.engine.spaces.search_space import Choice, Parameter
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.tune_records import TuneTrialRecord
from ripieno.orchestrator.records.trial_table_rows import format_config_value

TUNE_INDEX = "tune_trials.json"
"""The list of ended trials that release 0.4.0 wrote at the end of a Tune experiment."""


def read_tune_index(files: RunFolder) -> tuple[bool, list[TuneTrialRecord]] | None:
    """Return whether an experiment has a metric, and its ended trials; None if it has no such list."""
    if not (file := files.path / TUNE_INDEX).is_file():
        return None
    index = json.loads(file.read_bytes())
    trials = [{**trial, "status": "TERMINATED", "folder": trial["checkpoint"]} for trial in index["trials"]]
    return index["has_metric"], msgspec.convert(trials, list[TuneTrialRecord])


def is_translated_tune_trial(row: Mapping[str, Any]) -> bool:
    """Return whether a row is a Tune trial of release 0.3.0, which ran them as a function's."""
    return "tune_result" in json.loads(row.get("user_attrs") or "{}")


def read_config(files: RunFolder, row: Mapping[str, Any]) -> Any:
    """Return a trial's configuration. Such a Tune trial's row lacks the constants, which its results have."""
    if is_translated_tune_trial(row):
        results = files.locate_trial_checkpoint(row["trial"]).with_name("result.json")
        with suppress(OSError, ValueError, LookupError):
            return json.loads(results.read_bytes().splitlines()[-1])["config"]
    return json.loads(row["params"])


def rebuild_config(row: Mapping[str, Any], parameters: Sequence[Parameter]) -> Iterator[tuple[str, Any]]:
    """Rebuild a trial's configuration from a row that release 0.1.0 wrote, given that search's parameters.

    The table alone is ambiguous: null is an inactive parameter or the choice `null`, a column of mixed types is JSON
    text, and integers beside floats become floats.
    """
    for parameter in parameters:
        if (column := f"config.{parameter.name}") not in row:
            continue
        cell = row[column]
        options = parameter.domain.options if isinstance(parameter.domain, Choice) else ()
        matches = [option for option in options if option.is_(cell)] or [
            option for option in options if cell in (option.value, format_config_value(option.value))
        ]
        yield parameter.name, matches[0].value if matches else cell
        yield from rebuild_config(row, matches[0].then if matches else ())
