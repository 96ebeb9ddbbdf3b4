"""`ripieno predict`: the spec that it derives from a trained run, and its output file."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.run_lookup import find_run_anywhere
from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.records.stored_run_reader import RecordedRun, list_stage_folders, read_run
from ripieno.orchestrator.spec import Spec

INHERITED = {"task", "seed", "environment", "deterministic", "evaluation_batch_size"}
INHERITED |= {"evaluation_precision", "tf32"}
FORMATS = {".parquet": "parquet", ".csv": "csv", ".jsonl": "jsonl", ".ndjson": "jsonl"}
UNSUPPORTED = re.compile(r"\.(tsv|json|(csv|tsv|json|jsonl|ndjson)\.(gz|bz2|zst))$")


def read_trained_run(name: str, state: Path) -> RecordedRun:
    """Return a run, or the last stage of a chain. Raises BadInput if it has no task."""
    folder = find_run_anywhere(name, state)
    run = read_run([folder, *list_stage_folders(folder)][-1].absolute())
    if not run.spec.task:
        raise BadInput(
            f"the model of {run.files.run} cannot be built, because the run's spec has no `task`. Write a spec with "
            "the keys `task` and `predict`, and start it with `ripieno run`."
        )
    return run


def require_new_file(file: Path) -> Path:
    """Return the output's absolute path. Raises BadInput if it exists, has no folder or names an unknown format."""
    if os.path.lexists(file):
        raise BadInput(f"--to {file} already exists; choose a new file.")
    if not file.absolute().parent.is_dir():
        raise BadInput(f"--to {file}: the folder {file.parent} does not exist; create it first.")
    suffixes = "".join(file.suffixes[-2:]).lower()
    if file.suffix.lower() not in FORMATS and UNSUPPORTED.search(suffixes):
        raise BadInput(f"--to {file}: predictions are not written as {suffixes}; name it .parquet, .csv or .jsonl.")
    return file.absolute()


def select_format(file: Path | None) -> str:
    """Return the format that the suffix of --to names, or ""."""
    return FORMATS.get(file.suffix.lower(), "") if file else ""


def require_same_format(file: Path | None, spec: Spec) -> None:
    """Raise BadInput if an override has replaced the format that --to names."""
    assert spec.predict is not None
    if select_format(file) not in ("", spec.predict.format):
        raise BadInput(
            f"--to {file} names the format {select_format(file)}, but predict.format is {spec.predict.format}; rename "
            "the file, or remove the override."
        )


def copy_table(folder: Path, spec: Spec, file: Path) -> None:
    """Copy a run's predictions atomically. Raises OSError."""
    assert spec.predict is not None
    with RunFolder(folder).locate_predictions(spec.predict.format).open("rb") as table:
        write_durably(file, iter(lambda: table.read(1 << 20), b""))


def build_predict_spec(run: RecordedRun, section: dict[str, Any]) -> dict[str, Any]:
    """Return a spec that predicts with the run's model, on workers like the run's but with at most one GPU each."""
    spec = run.spec.model_dump(mode="json", include=INHERITED)
    spec["tracking"] = run.spec.tracking.model_dump(mode="json", exclude_defaults=True)
    each = run.spec.resources.per_worker
    per_worker = {**each.model_dump(include={"gpu_type", "labels"}), "gpu": min(each.gpu, 1.0)}
    if run.spec.trainer is None:
        per_worker |= each.model_dump(include={"cpu", "memory_gb"})
    predict = {"start": f"run:{run.files.run}", **section}
    return {**spec, "resources": {"per_worker": per_worker}, "state": str(run.files.state), "predict": predict}
