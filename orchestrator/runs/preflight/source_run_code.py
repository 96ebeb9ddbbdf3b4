"""The code of a run that takes over the models of other runs, if the project has changed since they were trained.

A change may be meant for the new run, such as another metric or new data. The present code is therefore kept if it
reproduces the outputs that each source recorded. Otherwise the run takes the code of a source.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from ripieno._shared.code_importer import SourceFiles, get_active_copy, get_active_files
from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.storage.code_copies import find_latest_version, read_copy
from ripieno.orchestrator.engine.storage.run_lookup import find_run, is_another_users
from ripieno.orchestrator.errors import RipienoError
from ripieno.orchestrator.records.stored_run_reader import RecordedRun, read_run
from ripieno.orchestrator.runs.verb_registry import get_verb
from ripieno.orchestrator.runtime.user_code.import_path import list_user_folders
from ripieno.orchestrator.runtime.user_code.kept_code import (
    adopt_run_code,
    is_code_frozen,
    name_files,
    use_copy,
    use_run_code,
)
from ripieno.orchestrator.runtime.user_code.used_sources import list_used_files
from ripieno.orchestrator.runtime.user_code.working_directory import isolate_user_code
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.run_references import list_references
from ripieno.orchestrator.spec.validation_errors import Violation

MAX_CHECKED_BYTES = 2 << 30
"""A larger model is not built on the engine's host."""


def choose_code(spec: Spec) -> Iterator[Violation]:
    """Switch to a source run's code if necessary, and report sources that no single version reproduces."""
    if not (is_code_frozen() and spec.task and get_verb(spec).keeps_source_models):
        return
    sources = _read_sources(spec)
    changed = sorted({file for run in sources for file in _list_changes(run)})
    if not changed:
        return
    files = name_files(changed, sources[0].started.folder)
    runs = ", ".join(run.files.run for run in sources)
    present = get_active_copy()
    assert present is not None
    with _restore_import_path(), use_copy(present, _list_import_folders()):
        is_same = all(  # the task may have a new name
            any(_reproduces(run, task) for task in dict.fromkeys([run.spec.task, spec.task])) for run in sources
        )
    if is_same:
        Warn.UNUSED.emit("source_code_changed", files=files, runs=runs, so="the present code gives the same outputs")
        return
    for candidate in (run for run in sources if run.spec.task == spec.task and not is_another_users(run.files)):
        with _restore_import_path(), use_run_code(candidate.files, candidate.started):
            fits = all(run is candidate or _reproduces(run, run.spec.task) for run in sources)
        if fits:
            adopt_run_code(candidate.files, candidate.started)
            so = f"this run uses the code of {candidate.files.run}"
            Warn.RECOVERED.emit("source_code_changed", files=files, runs=runs, so=so)
            return
    yield Violation(
        (("task",),),
        f"task: {files} changed since the training of {runs}, and no version is known to reproduce all of their "
        "outputs; another user's code is not tried. Use runs of one version, or make the difference an argument of "
        "Task.model. To use the present code regardless, name each run's model.safetensors in place of the run.",
    )


def _read_sources(spec: Spec) -> Sequence[RecordedRun]:
    """Return the named runs that have a task and a copy of their code. Other checks report missing runs."""
    runs = {}
    for reference in list_references(spec.model_dump(mode="json", include={spec.verb})):
        with suppress(RipienoError):
            run = read_run(find_run(Path(spec.state), reference.run))
            is_trained = reference.prefix != "start:" and reference.keys[-1] != "base"
            if is_trained and run.spec.task and find_latest_version(run.files.code):
                runs[run.files.run] = run
    return [*runs.values()]


def _list_import_folders() -> Sequence[str]:
    return [*list_user_folders(), str(Path.cwd())]


def _list_changes(run: RecordedRun) -> list[str]:
    """Return the files of a run's task that the active copy lacks or has in another version."""
    version = find_latest_version(run.files.code)
    present = get_active_files()
    assert version is not None
    assert present is not None
    trained = SourceFiles(read_copy(version))
    folders = _list_import_folders()
    changed = []
    for file in list_used_files(trained, run.started._replace(spec={"task": run.spec.task})):
        roots = [root for root in (*run.started.paths, run.started.folder) if file.startswith(f"{root}/")]
        names = [file.removeprefix(max(roots, key=len))] if roots else []  # each upload has a folder of its own
        texts = map(present.read, [*(folder + name for name in names for folder in folders), file])
        if next((text for text in texts if text is not None), None) != trained.read(file):
            changed.append(file)
    return changed


def _reproduces(run: RecordedRun, task: str) -> bool:
    """Return whether the active copy of `task` is known to give a run's recorded outputs."""
    from ripieno.orchestrator.runtime.workers.model_loading import load_trained_model
    from ripieno.trainers.tasks.recorded_outputs import check_outputs, read_outputs
    from ripieno.trainers.weights.model_description import read_model_arguments

    if not _list_changes(run):
        return True
    weights = run.files.model
    if not weights.exists() or weights.stat().st_size > MAX_CHECKED_BYTES or not read_outputs(run.files.example).values:
        return False
    try:
        with isolate_user_code():
            _, model = load_trained_model(task, read_model_arguments(weights), weights, ())
            return not check_outputs(model, run.files.example)
    except Exception:  # the outputs differ, or the user's code has raised
        return False


@contextmanager
def _restore_import_path() -> Iterator[None]:
    path = [*sys.path]
    try:
        yield
    finally:
        sys.path[:] = path
