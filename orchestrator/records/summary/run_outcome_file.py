"""Reading and writing a run's outcome.json."""

from __future__ import annotations

import json
from dataclasses import replace
from hashlib import sha256
from math import isfinite
from pathlib import Path
from typing import Any

import msgspec

from ripieno.orchestrator.engine.journal.records import Ended
from ripieno.orchestrator.engine.storage.run_folder import TRIALS, RunFolder
from ripieno.orchestrator.engine.storage.safe_file_writes import read_file, write_durably
from ripieno.orchestrator.errors import JournalDamaged, UnsupportedRelease
from ripieno.orchestrator.records.migrations.first_release import complete_unsealed_outcome
from ripieno.orchestrator.records.summary.model_hash_verification import hash_journal_end, read_end_record
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome

SEAL = "seal"
"""JSON key of two SHA-256 checksums: one of the outcome's fields, one of the journal end that they describe."""


def save_outcome(outcome: Outcome) -> None:
    """Write the outcome to the run's folder as JSON, replacing any earlier one. Raises JournalDamaged.

    Non-finite metrics are written as in protobuf's JSON mapping: "NaN", "Infinity" or "-Infinity".
    """
    files = RunFolder(outcome.folder)
    content = json.loads(msgspec.json.encode(outcome, enc_hook=str))
    metrics = outcome.metrics.items()
    content["metrics"] = {name: value if isfinite(value) else json.dumps(value) for name, value in metrics}
    seal = _compute_seal(content, hash_journal_end(files, read_end_record(files)))
    write_durably(files.outcome, [json.dumps(content | {SEAL: seal}, indent=2).encode(), b"\n"])


def load_outcome(folder: Path) -> Outcome | None:
    """Load the outcome of the run in `folder`, which may have been moved.

    Returns:
        The outcome, or None if the file is missing, modified, outdated or from another run.

    Raises:
        JournalDamaged: The file or the journal is unreadable, or the journal has lost its end record.
    """
    return load_outcome_at(folder, read_end_record(RunFolder(folder)))


def load_outcome_at(folder: Path, ended: Ended | None) -> Outcome | None:
    """Load the outcome like `load_outcome`, given the journal's end record."""
    files = RunFolder(folder)
    try:
        content = json.loads(read_file(files.outcome))
        if SEAL not in content and (completed := complete_unsealed_outcome(files, content)):
            outcome = msgspec.convert(completed, Outcome, dec_hook=_decode_path)
            is_current = outcome.outcome == (ended.outcome if ended else "interrupted")
            return _complete_tags(_relocate(outcome, folder)) if is_current else None
        seal = content.pop(SEAL)
        metrics = {name: float(metric) for name, metric in content["metrics"].items()}
        outcome = msgspec.convert(content | {"metrics": metrics}, Outcome, dec_hook=_decode_path)
    except FileNotFoundError:
        return None
    except OSError as error:  # a new outcome could not be written there either
        raise JournalDamaged(
            str(files.outcome), 0, f"the file cannot be read ({error.strerror}). Move it out of the run's folder"
        ) from None
    except ValueError, KeyError, TypeError, AttributeError, RecursionError:
        return None
    if seal == _compute_seal(content, hash_journal_end(files, ended)):
        return _complete_tags(_relocate(outcome, folder))
    if isinstance(seal, dict) and seal.get("content") == _compute_seal(content, "")["content"]:
        _require_end(files, outcome)
    return None


def _complete_tags(outcome: Outcome) -> Outcome:
    """Add the tags that the conversion of a finished search has recovered, if it does not name its chosen trial."""
    files = RunFolder(outcome.folder)
    if outcome.outcome != "done" or "ripieno.chosen_trial" in outcome.tags or not (files.results / TRIALS).exists():
        return outcome
    from ripieno.orchestrator.records.stored_outcomes import locate_outcomes  # deferred: imports pydantic
    from ripieno.orchestrator.records.stored_run_reader import read_run

    try:
        return replace(outcome, tags={**locate_outcomes(read_run(files.path)).conversion.tags, **outcome.tags})
    except JournalDamaged, UnsupportedRelease:  # the commands that need the run's spec report that
        return outcome


def _relocate(outcome: Outcome, folder: Path) -> Outcome:
    """Point the outcome's paths to where its state folder is now. The model of a chain is in a stage's folder."""
    model, state = outcome.model_file, outcome.folder.parent
    if model is not None and model.is_relative_to(state):
        model = folder.absolute().parent / model.relative_to(state)
    return replace(outcome, folder=folder, model_file=model)


def _require_end(files: RunFolder, outcome: Outcome) -> None:
    """Raise JournalDamaged if the outcome says "done" but the journal has no end record.

    The journal is read again because the run may have just ended; it writes the end record before the outcome.
    """
    if outcome.outcome == "done" and outcome.run == files.run and read_end_record(files) is None:
        raise JournalDamaged(
            str(files.journal),
            0,
            f"{files.outcome.name} says that the run finished, but the journal has no end record. The journal is "
            f"truncated, or the file is from another run. To resume from the journal, move {files.outcome.name} away",
        )


def _compute_seal(content: Any, end: str) -> dict[str, str]:
    return {"content": sha256(json.dumps(content).encode()).hexdigest(), "end": end}


def _decode_path(kind: type, text: Any) -> Any:
    return kind(text)
