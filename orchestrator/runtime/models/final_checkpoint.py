"""The final state of a finished training run: weights, optimizer state and progress."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

from ripieno.orchestrator.engine.core.messages import Ref
from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.engine.storage.run_folder import RunFolder, locate_part
from ripieno.orchestrator.engine.storage.run_lookup import NoSuchRun, find_run
from ripieno.orchestrator.engine.tensor_store.persistent_store import PersistedValues
from ripieno.orchestrator.errors import ValueMissing
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.records.stored_snapshots import read_points
from ripieno.orchestrator.runtime.models.model_reference_resolution import SourceMissing
from ripieno.trainers import Tensors, decode
from ripieno.trainers.training.checkpoint_alignment import Origin
from ripieno.trainers.weights.model_description import read_description


class FinalCheckpoint(NamedTuple):
    """The final state of a training run.

    Attributes:
        spec: Its stored spec, as JSON.
        state: Its strategy's state, as JSON.
        values: Its stored tensors.
        origin: Its model's interface.
    """

    run: str
    weights: Tensors
    optimizer: Tensors
    epoch: float
    spec: Any
    state: Any
    values: PersistedValues
    origin: Origin

    def read(self, ref: Ref) -> Tensors:
        """Load another value of its state. Raises SourceMissing."""
        return _read(self.run, self.values, ref)


def _read(run: str, values: PersistedValues, ref: Ref) -> Tensors:
    try:
        return dict(decode(values.read(ref)))
    except ValueMissing as missing:
        raise SourceMissing(run, f"cannot be continued: {missing}") from missing


def load_final_checkpoint(run: str, state: Path) -> FinalCheckpoint:
    """Load the final state of `run`, which is an ID, an ID prefix, or `last` for the latest training run.

    Raises:
        SourceMissing: The run does not exist, is not a finished training run, used local steps, or its tensors were
            deleted.
    """
    try:
        files = RunFolder(find_run(state, run, "train"))
    except NoSuchRun as error:
        raise SourceMissing(run, f"cannot be found: {error}") from error
    recorded = read_run(files.path)
    spec = recorded.spec.model_dump(mode="json")
    if recorded.spec.train is None:
        raise SourceMissing(run, "is not a training run")
    point = next(read_points(recorded))
    strategy_state: Any = None if point.state is None else point.state[1]
    if strategy_state is None or strategy_state["phase"] != "done":
        raise SourceMissing(run, f"has not finished. Finish it first: ripieno resume {files.run}")
    if strategy_state["inner"]:
        raise SourceMissing(
            run,
            "used local steps (each worker had its own optimizer), so it has no single optimizer state to continue "
            "from. Use train.start to load only its weights",
        )
    values = PersistedValues(Storage(locate_part("values", spec["storage"], files)))
    values.register_checksums(point.checksums)
    weights, optimizer = (_read(run, values, Ref(strategy_state[name])) for name in ("weights", "optimizer"))
    epoch = (strategy_state["blocks"]["used"] - strategy_state["batches"]["surplus"]) / strategy_state["blocks"][
        "per_epoch"
    ]
    origin = Origin(files.run, read_description(files.model).interface.to_json(), "continues")
    return FinalCheckpoint(files.run, weights, optimizer, epoch, spec, strategy_state, values, origin)
