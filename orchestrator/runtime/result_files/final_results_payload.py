"""The data logged at the end of a run. It is saved in the run's folder, so that it can be sent again."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

import msgspec

from ripieno.orchestrator.engine.storage.safe_file_writes import read_file, write_durably

FILE = "final.msgpack"


class ModelFiles(msgspec.Struct, frozen=True):
    """The files and arguments that rebuild a trained model.

    Attributes:
        weights: The safetensors file, as `safetensors.torch.save_model` writes it.
        task: The task, as `package.module:Class`.
        arguments: The arguments of `Task.model`.
        example: A safetensors file with one batch of model inputs.
        name: The model's name in MLflow.
        settings: The parameters that made the model. A section of the spec among them replaces that of the run.
    """

    weights: Path
    task: str
    arguments: dict[str, Any]
    example: Path
    name: str = "model"
    settings: Mapping[str, str] = {}


CHILD = "ripieno.child"
"""The tag in MLflow that holds a child's key."""

STATUS = "ripieno.status"
"""The tag with a trial's status in the search's table."""

RANK = "ripieno.rank"
"""The tag with the final rank of a Task's kept trial. A run that has ended without it has yet to get its model."""


class ParentRun(msgspec.Struct, frozen=True):
    """An MLflow run from whose model this run's model derives. `child` selects one of its nested runs by key."""

    run_id: str
    child: str = ""


class ChildRun(msgspec.Struct, frozen=True):
    """A part of a run that gets a nested MLflow run, such as one of a search's best trials.

    Attributes:
        key: A stable identifier within the run, such as "trial-17".
        metrics: (name, value, step) triples.
        started_s: The start, in seconds of run time.
        ended_s: The end, in seconds of run time.
        model: The child's model, if any.
        outcome: "done" or "failed".
        config: The configuration of a Task's trial, as JSON.
    """

    key: str
    name: str
    params: Mapping[str, str]
    metrics: Sequence[tuple[str, float, int]]
    started_s: float = 0.0
    ended_s: float = 0.0
    model: ModelFiles | None = None
    outcome: str = "done"
    tags: Mapping[str, str] = {}
    config: str = "{}"


class ChildSource(Protocol):
    """The numbered parts of a run that get nested MLflow runs while it is in progress.

    Attributes:
        backlog_limit: If more are still unsent when the run ends, they are left to `track sync`.
    """

    backlog_limit: int | None

    def list_ended(self, *, is_over: bool) -> Sequence[int]:
        """Return those that have ended since the last call. `is_over` means that the run is done or has failed."""

    def describe(self, number: int) -> ChildRun | None:
        """Return one of them, or None if it is running again."""

    def describe_running(self) -> list[ChildRun]:
        """Return those that are running, with the parameters that will not change."""


class FinalRecord(msgspec.Struct, frozen=True):
    """The outcome and the outputs of a run.

    Attributes:
        outcome: "done", "failed" or "interrupted".
        metrics: The final metrics, which are linked to the model.
        artifacts: A folder to upload under "results/".
        children: The nested runs, each logged once.
        registered: The registered model to add a version to, as NAME or NAME@ALIAS.
        tags: Run tags. Values are truncated to 5,000 characters.
        ended_ms: The Unix time of the end. None uses the time of the first upload.
        figures: Metrics of the run rather than of its model.
        measured: The run time and step of each metric, so that it coincides with the point logged earlier. Other
            metrics use the last logged step.
        splits: The dataset splits that the run used.
        parents: The runs from which the model derives.
        divided: Tags of the training dataset that describe its partition among clients.
        params: Parameters in addition to the spec's.
    """

    outcome: str
    metrics: Mapping[str, float] = {}
    model: ModelFiles | None = None
    artifacts: Path | None = None
    children: Sequence[ChildRun] = ()
    registered: str | None = None
    tags: Mapping[str, str] = {}
    ended_ms: int | None = None
    figures: Mapping[str, float] = {}
    measured: Mapping[str, tuple[float, int]] = {}
    splits: tuple[str, ...] = ()
    parents: tuple[ParentRun, ...] = ()
    divided: Mapping[str, str] = {}
    params: Mapping[str, str] = {}


def save_final(folder: Path, final: FinalRecord) -> None:
    """Save the record, replacing an earlier one. Raises OSError, or TypeError for a field of the wrong type."""

    def relative(value: Any) -> Any:
        # a chain's model is in its last stage's folder
        in_run_folder = isinstance(value, Path) and value.is_relative_to(folder.parent)
        return os.path.relpath(value, folder) if in_run_folder else to_wire(value)

    write_durably(folder / FILE, [msgspec.msgpack.encode(final, enc_hook=relative)])


def load_final(folder: Path) -> FinalRecord | None:
    """Load the record, resolving paths against the folder's current location. Return None if missing or damaged."""

    def decode(kind: type, value: Any) -> Any:
        return folder / value if kind is Path else from_wire(kind, value)

    try:
        return msgspec.msgpack.decode(read_file(folder / FILE), type=FinalRecord, dec_hook=decode)
    except OSError, msgspec.DecodeError:
        return None


def to_wire(value: Any) -> Any:
    """Encode a Path or a Mapping, as msgspec's `enc_hook`. Raises NotImplementedError for other types."""
    if isinstance(value, Path):
        return str(value)
    if isinstance(value, Mapping):
        return dict(value)
    raise NotImplementedError(type(value))


def from_wire(kind: type, value: Any) -> Any:
    """Decode a Path, as msgspec's `dec_hook`. Raises NotImplementedError for other types."""
    if kind is Path:
        return Path(value)
    raise NotImplementedError(kind)
