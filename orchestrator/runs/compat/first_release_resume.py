"""Continuation of an interrupted run of the first release (06598dc) as a new run.

That release's journals cannot be replayed, so the new run trains the remaining epochs or rounds from the last
snapshot's weights, with a fresh optimizer. A search or merge has no single set of weights and restarts. A chain keeps
its completed stages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import torch
from safetensors.torch import save_model

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.messages import Ref
from ripieno.orchestrator.engine.journal.snapshots import Snapshots
from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.engine.storage.run_folder import RunFolder, locate_part
from ripieno.orchestrator.engine.storage.safe_file_writes import private_files
from ripieno.orchestrator.engine.tensor_store.persistent_store import PersistedValues
from ripieno.orchestrator.errors import UnsupportedRelease, ValueMissing
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.runtime.user_code.import_path import add_import_paths
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.multi_stage_specs import list_stage_names, resolve_stage
from ripieno.trainers import Tensors, build_model, decode, load_task
from ripieno.trainers.weights.model_description import ModelDescription, read_model_arguments

if TYPE_CHECKING:
    from ripieno.orchestrator.records.stored_run_reader import RecordedRun

WEIGHTS = "last-snapshot.safetensors"
"""The new run's `start`: the only file that is added to the old run's folder."""


def name_successor(run: str) -> str:
    """Return the name of the run that continues this one."""
    return f"{run}-continued"


def plan_remainder(run: RecordedRun, read_started: Callable[[RunFolder], RecordedRun | None]) -> Spec:
    """Return a spec for the remaining work of an interrupted run or chain.

    Args:
        run: The run or chain.
        read_started: Opens a stage of the chain, or returns None if the stage has not been started.

    Raises:
        UnsupportedRelease: The run has snapshots, but none with readable weights that fit the task's model.
    """
    add_import_paths(*run.started.paths)
    spec = _plan_chain(run, read_started) if run.spec.then else _plan_run(run)
    return spec.model_copy(update={"state": str(run.files.state), "resources": run.spec.resources})


def _plan_chain(run: RecordedRun, read_started: Callable[[RunFolder], RecordedRun | None]) -> Spec:
    stages = [RunFolder(run.files.state / name) for name in list_stage_names(run.spec, run.files.run)]
    number = next((number for number, stage in enumerate(stages) if not _is_done(stage)), len(stages) - 1)
    if (interrupted := read_started(stages[number])) is not None:
        spec = _plan_run(interrupted)
    elif number:
        before = stages[number - 1]
        spec = resolve_stage(run.spec, number, before.run, read_model_arguments(before.model))
    else:
        spec = run.spec
    later = [stage.model_copy(update={"task": stage.task or run.spec.task}) for stage in run.spec.then[number:]]
    return spec.model_copy(update={"then": later})


def _is_done(stage: RunFolder) -> bool:
    outcome = load_outcome(stage.path)
    return outcome is not None and outcome.outcome == "done"


def _plan_run(run: RecordedRun) -> Spec:
    spec, file, problem = run.spec, run.files.path / WEIGHTS, ""
    for weights, remaining in _list_snapshots(run):
        try:
            _save_weights(run, _read_value(run, weights))
        except ValueMissing as missing:
            problem = str(missing)
            Warn.RECOVERED.emit("snapshot_passed_over", run=run.files.run, reason=problem)
            continue
        lost = "the optimizer state, learning rate schedules and weight averages start from scratch"
        Warn.RECOVERED.emit("continued_as_new_run", run=run.files.run, start=str(file), **remaining, so=lost)
        return spec.model_copy(update={spec.verb: spec.section.model_copy(update={"start": str(file), **remaining})})
    if problem:
        raise UnsupportedRelease(
            run.files.run,
            f"the weights cannot be read from any of the run's snapshots ({problem}). Start the run again from the "
            "spec.json in its folder",
        )
    Warn.RECOVERED.emit(
        "restarted_as_new_run",
        run=run.files.run,
        because="the run has no snapshot with model weights to continue from, so it starts from the beginning",
    )
    return spec


def _list_snapshots(run: RecordedRun) -> Iterator[tuple[Ref, dict[str, Any]]]:
    """Yield each snapshot's weights, newest first, with the remaining epochs or rounds (at least one step)."""
    train, federate = run.spec.train, run.spec.federate
    if not (train or federate) or not run.files.snapshots.is_dir():
        return
    for _, _, content in Snapshots(run.files.snapshots).read(run.journal):
        state = content["state"]["strategy"]
        if train and state["weights"]:
            used, per_epoch = state["blocks"]["used"], state["blocks"]["per_epoch"]
            yield state["weights"], {"epochs": max(train.epochs - used / per_epoch, 1 / per_epoch)}
        elif federate and state["versions"]["weights"]:
            yield state["versions"]["weights"], {"rounds": max(federate.rounds - state["versions"]["number"], 1)}


def _read_value(run: RecordedRun, ref: Ref) -> Tensors:
    """Read a stored value, whose checksum that release recorded only in the file name. Raises ValueMissing."""
    storage = Storage(locate_part("values", run.spec.storage, run.files))
    values = PersistedValues(storage)
    names = (name.removesuffix(".safetensors").rpartition(".") for name in storage.names())
    values.register_checksums({Ref(stored): checksum for stored, _, checksum in names})
    return decode(values.read(ref))


@private_files()
@torch.no_grad()
def _save_weights(run: RecordedRun, value: Tensors) -> None:
    """Save a value as a model file. It has all parameters in one flat tensor and each buffer as `buffer.<name>`."""
    arguments = run.spec.section.model
    model = build_model(load_task(run.spec.task), arguments)
    sizes = [parameter.numel() for parameter in model.parameters()]
    if sum(sizes) != len(value["parameters"]):
        raise UnsupportedRelease(
            run.files.run,
            f"the run's snapshot has {len(value['parameters']):,} parameters, but the model of {run.spec.task} now "
            f"has {sum(sizes):,}. Restore the original task code",
        )
    for parameter, part in zip(model.parameters(), value["parameters"].split(sizes), strict=True):
        parameter.copy_(part.view(parameter.shape))
    for name, buffer in model.named_buffers():
        buffer.copy_(value.get(f"buffer.{name}", buffer))
    metadata = ModelDescription(run.spec.task, arguments).to_metadata()
    save_model(model, str(run.files.path / WEIGHTS), metadata)
