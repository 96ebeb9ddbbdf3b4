"""Comparison of the data that a task reads now with an MLflow run's datasets. Imports MLflow and torch."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from math import inf

import msgspec
from mlflow.entities import DatasetInput

from ripieno._shared.run_logging import mute_logging
from ripieno.cluster.text_sanitizing import sanitize_cell
from ripieno.orchestrator.runtime.workers.file_digests import hash_file, hash_files
from ripieno.orchestrator.tracking.dataset_description import profile_samples
from ripieno.orchestrator.tracking.dataset_record import RECORDED, SEED, UNKNOWN, DataProfile, add_files, join_some
from ripieno.trainers import Split, Task


def compare_datasets(recorded: Sequence[DatasetInput], task: Task) -> list[str]:
    """Say whether the data that a task reads here and now are those that a run recorded.

    Args:
        recorded: The run's `inputs.dataset_inputs`. Of several with one name, the latest counts.
        task: The run's task. Relative paths start at the working directory.

    Returns:
        One sentence per dataset: its data are the same, differ, are missing, agree in a sample, or cannot be compared.

    Cost: Loads the task's data, and hashes as much of them as the run did.
    """
    ordered = sorted(recorded, key=lambda used: (_read_number(used, RECORDED), UNKNOWN not in used.dataset.digest))
    latest = {used.dataset.name: used for used in ordered}
    with mute_logging():
        return [sanitize_cell(f"The data of {name} {_compare(latest[name], task)}.") for name in sorted(latest)]


def _read_number(used: DatasetInput, key: str) -> int:
    return next((int(tag.value) for tag in used.tags if tag.key == key and tag.value.isdecimal()), 0)


def _compare(used: DatasetInput, task: Task) -> str:
    try:
        split = Split(used.dataset.name.rpartition(".")[2])
        before = msgspec.json.decode(used.dataset.profile or "", type=DataProfile)
    except ValueError, msgspec.DecodeError:
        return "cannot be compared, because Ripieno did not record them"
    if before.problem:
        return f"cannot be compared, because the run's record is: {before.describe()}"
    now, names = profile_samples(task, split, _read_number(used, SEED), inf if before.sha256 else 0)
    if before.sha256 and now.sha256 == before.sha256:
        return f"are the same as the run's, in all {now.num_rows:,} samples"
    changes = list(_list_file_changes(before, names))
    if now.problem:
        return f"are missing or unreadable: {join_some(changes) or now.problem}"
    if before.num_rows is not None and now.num_rows != before.num_rows:
        changes.insert(0, f"there are {now.num_rows:,} samples instead of {before.num_rows:,}")
    if changes:
        return f"differ from the run's: {join_some(changes)}"
    if not before.sampled_sha256:
        return "cannot be compared beyond their number of samples, which agrees, because the record has no full digest"
    if before.sha256 or now.sampled_sha256 != before.sampled_sha256:
        return "differ from the run's: the samples have other values" + ", but no file differs" * bool(before.files)
    whole = sum(bool(file.sha256) for file in before.files)
    files = f", and {whole:,} of {before.num_files:,} files in full" if before.files else ""
    return f"agree with the run's in a sample: only {now.sampled_rows} of {now.num_rows:,} samples were compared{files}"


def _list_file_changes(before: DataProfile, names: Collection[str]) -> Iterator[str]:
    """Yield how the recorded files differ from those on the disk, of which the task has just read `names`."""
    has_changes = False
    for file in before.files:
        now = hash_file(file.name, whole=bool(file.sha256), sampled=bool(file.sampled_sha256))
        if now != file:
            has_changes = True
            yield f"{file.name} is missing" if now.problem else f"{file.name} has changed"
    if before.num_files > len(before.files):
        is_comparable = not has_changes and len(names) >= before.num_files
        if is_comparable and add_files(before, hash_files(names)).files_sha256 != before.files_sha256:
            yield f"files after the first {len(before.files)} have changed"
    elif before.files:
        yield from (f"{name} is new" for name in sorted(set(names) - {file.name for file in before.files}))
