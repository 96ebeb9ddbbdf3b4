"""The outcome of a run as a file in its folder."""

from __future__ import annotations

import json
from dataclasses import replace
from hashlib import sha256
from math import isfinite, nan
from pathlib import Path
from typing import Any

import msgspec

from orchestrator.errors import JournalDamaged
from orchestrator.journal.reader import JournalReader
from orchestrator.journal.records import Ended
from orchestrator.outcome.ended import end_of, mark_of
from orchestrator.outcome.outcome import Outcome
from orchestrator.storage.durable import read_file, write_durably
from orchestrator.storage.folder import RunFolder

SEAL = "seal"
"""In the file beside the outcome's fields: SHA-256 of those, and of the run's journal at the end that they are of."""


def save_outcome(outcome: Outcome) -> None:
    """Writes it as JSON into the run's folder, over an earlier one. A figure that is no finite number is a text, as
    protobuf has it in JSON: "NaN", "Infinity" or "-Infinity".

    Raises JournalDamaged.
    """
    files = RunFolder(outcome.folder)
    content = json.loads(msgspec.json.encode(outcome, enc_hook=str))
    figures = outcome.metrics.items()
    content["metrics"] = {name: value if isfinite(value) else json.dumps(value) for name, value in figures}
    seal = _seal(content, mark_of(files, end_of(files)))
    write_durably(files.outcome, [json.dumps(content | {SEAL: seal}, indent=2).encode(), b"\n"])


def load_outcome(folder: Path) -> Outcome | None:
    """The outcome of the run in this folder, wherever the folder lies now, if the journal ends as it did then.

    None: there is none, it is not as it was written, or it is another run's.
    Raises JournalDamaged: it or the journal cannot be read, or that lacks the end that the run had.
    """
    return outcome_at(folder, end_of(RunFolder(folder)))


def outcome_at(folder: Path, ended: Ended | None) -> Outcome | None:
    """The same for who has the journal's end already."""
    files = RunFolder(folder)
    try:
        content = json.loads(read_file(files.outcome))
        if SEAL not in content and JournalReader(files.journal, files.run).is_of_first_release():
            return _read_unsealed(content, folder, ended)
        seal = content.pop(SEAL)
        figures = {name: float(figure) for name, figure in content["metrics"].items()}
        outcome = msgspec.convert(content | {"metrics": figures}, Outcome, dec_hook=_path)
    except FileNotFoundError:
        return None
    except OSError as error:  # nor could another be written there
        raise JournalDamaged(str(files.outcome), 0, f"it cannot be read ({error.strerror}). Move it away") from None
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        return None
    if seal == _seal(content, mark_of(files, ended)):
        return _relocate(outcome, folder)
    if isinstance(seal, dict) and seal.get("content") == _seal(content, "")["content"]:
        _require_end(files, outcome)
    return None


def _read_unsealed(content: dict[str, Any], folder: Path, ended: Ended | None) -> Outcome | None:
    """Read an outcome of the first release, which wrote no seal, and null for a number that is not finite."""
    metrics = {name: nan if value is None else value for name, value in content["metrics"].items()}
    saved = content["time_saved"] and {"workers": len(content["workers"]), "unfinished": 0, **content["time_saved"]}
    outcome = msgspec.convert(content | {"metrics": metrics, "time_saved": saved}, Outcome, dec_hook=_path)
    is_current = outcome.outcome == (ended.outcome if ended else "interrupted")
    return _relocate(outcome, folder) if is_current else None


def _relocate(outcome: Outcome, folder: Path) -> Outcome:
    """Point the outcome's paths to where its state folder is now. The model of a chain is in a stage's folder."""
    model, state = outcome.model_file, outcome.folder.parent
    if model is not None and model.is_relative_to(state):
        model = folder.absolute().parent / model.relative_to(state)
    return replace(outcome, folder=folder, model_file=model)


def _require_end(files: RunFolder, outcome: Outcome) -> None:
    """It is looked for again: the run may have ended just now, and writes that before its outcome."""
    if outcome.outcome == "done" and outcome.run == files.run and end_of(files) is None:
        raise JournalDamaged(
            str(files.journal),
            0,
            f"{files.outcome.name} says that the run was done, and the journal does not: its end is lost, or that file "
            "is another run's. To go on from where the journal ends, move the file away",
        )


def _seal(content: Any, end: str) -> dict[str, str]:
    return {"content": sha256(json.dumps(content).encode()).hexdigest(), "end": end}


def _path(kind: type, text: Any) -> Any:
    return kind(text)
