"""The first step of `ripieno run --resume`, which may be on a machine that has never seen the run."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ripieno.orchestrator.cli.log_config import log_to_stderr
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.withheld_values import insert_submitted
from ripieno.orchestrator.runs.location.choices import Location
from ripieno.orchestrator.runs.preflight.validate_spec import SpecInput, check_statically, is_piped, read_source
from ripieno.orchestrator.runtime.environment.environment_activation import activate_environment
from ripieno.orchestrator.spec import Spec, SpecInvalid


def read_submitted_spec(file: Path, name: str) -> SpecInput:
    """Return the spec that a controller has written for a run's engine, with its secrets. Raises SecretsMissing."""
    source = read_source(file)
    return replace(source, data=insert_submitted(RunFolder(Path(source.data["state"], name)), source.data))


def restore_for_resume(source: SpecInput, location: Location, folder: Path, name: str, seeds: int) -> Spec | None:
    """Restore the runs to resume from the spec's storage, and use their code. `folder` is that of the spec's file.

    Returns:
        The spec if it is that of a stored run. It then gets no preflight checks, since the run's inputs may be gone.
    """
    if is_piped(source):
        return None
    try:
        spec = check_statically(source)
    except SpecInvalid:  # reported with the other problems
        return None
    names = [name] if seeds == 1 else [f"{name}-{spec.seed + number}" for number in range(seeds)]
    if spec.storage is not None:
        log_to_stderr("info")
        activate_environment(spec, Path(spec.state))  # it may have the credentials
        from ripieno.orchestrator.runs.replay.restore_backup import restore_if_newer

        for each in names:
            restore_if_newer(spec, each, folder)
    elif withholding := [each for each in names if RunFolder(Path(spec.state, each)).withheld.exists()]:
        from ripieno.orchestrator.runs.replay.restore_backup import supply_secrets

        for each in withholding:
            supply_secrets(spec, each)
    if (first := Path(spec.state, names[0])).exists():
        _use_earlier_code(first)
    if spec.storage is None or seeds > 1 or not first.exists():
        return None
    from ripieno.orchestrator.runs.lifecycle.existing_run_detection import SpecMismatch, find_existing_run

    with suppress(SpecMismatch):  # the preflight checks may replace a value
        return spec if find_existing_run(spec, name, location.open_keys) else None
    return None


def _use_earlier_code(folder: Path) -> None:
    """The preflight checks must not import edits that the run will not use."""
    from ripieno.orchestrator.records.stored_run_reader import read_run
    from ripieno.orchestrator.runs.lifecycle.existing_run_detection import has_started
    from ripieno.orchestrator.runtime.user_code.kept_code import adopt_earlier_code

    if has_started(files := RunFolder(folder.resolve())):
        adopt_earlier_code(files, read_run(files.path).started)
