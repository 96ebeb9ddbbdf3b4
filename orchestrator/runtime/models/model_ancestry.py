"""The models that a run starts from: how they split their data, and which samples they were trained on."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pydantic import TypeAdapter

from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.run_lookup import find_run
from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.records.stored_specs import read_stored
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.held_out_section import TrainedSamples

_RECORD = TypeAdapter(list[TrainedSamples])


class Parent(NamedTuple):
    """A model that a run uses. `files` and `spec` are those of its run, if that is here.

    Attributes:
        seed: The seed of its `Task.data`.
        proxy_samples: The size of the largest proxy set that it was trained on.
    """

    seed: int
    proxy_samples: int
    files: RunFolder | None = None
    spec: Spec | None = None


def find_parents(stage: Spec) -> Iterator[Parent]:
    """Yield the models that one stage names. Those that cannot be read are left to the verb's own checks."""
    for reference in _list_references(stage):
        with suppress(BadInput, OSError, ValueError):
            if parent := _find_parent(reference, stage):
                yield parent


def save_trained_samples(spec: Spec, files: RunFolder) -> None:
    """Store what the run's model trains on, since its task and data may have changed when a later run asks."""
    if spec.held_out.trained:
        write_durably(files.trained_samples, [_RECORD.dump_json(spec.held_out.trained)])


def load_trained_samples(files: RunFolder) -> list[TrainedSamples] | None:
    """Return what `save_trained_samples` has stored, or None."""
    with suppress(OSError, ValueError):
        return _RECORD.validate_json(files.trained_samples.read_bytes())
    return None


def _list_references(stage: Spec) -> list[str]:
    section = stage.section
    runs = [getattr(section, key, None) for key in ("continues", "extends")]
    models = [getattr(section, "start", None), *(f"run:{run}" for run in runs if run), stage.previous]
    for source in (*stage.merge.sources, stage.merge.base) if stage.merge else ():
        if source is None or isinstance(source, str):
            models.append(source)
        else:
            models.append(f"search:{source.run}" if source.run else source.path)
    return [*dict.fromkeys(filter(None, models))]


def _find_parent(reference: str, stage: Spec) -> Parent | None:
    from ripieno.orchestrator.runtime.models.model_reference_resolution import find_models
    from ripieno.orchestrator.runtime.models.trial_checkpoints import find_search

    state, (kind, _, name) = Path(stage.state), reference.partition(":")
    if kind in ("run", "start"):
        return _read_run(RunFolder(find_run(state, name)))
    if kind == "search":
        return _read_run(find_search(state, name.partition("/top:")[0]))
    for files in map(RunFolder, Path(reference).absolute().parents[:2]):  # a run's model, or one of its checkpoints
        if files.spec.is_file() and files.journal.is_dir():
            return _read_run(files)
    if kind == "hf":
        return None
    found = find_models(reference, state, stage.tracking_uri(state), stage.tracking.registry_uri)[0]
    return Parent(*found.description.splits) if found.description.splits else None


def _read_run(files: RunFolder) -> Parent | None:
    spec = read_stored(files.spec)
    if not (spec.task and spec.is_task_based):
        return None
    own = spec.federate.proxy_samples if spec.federate else 0
    return Parent(spec.seed_of_data, max(own, spec.held_out.proxy_samples), files, spec)
