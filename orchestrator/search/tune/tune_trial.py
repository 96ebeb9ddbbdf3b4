"""Tune's `Trial`, as schedulers, callbacks and results know it, with a folder of a Ripieno run."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from pyarrow.fs import LocalFileSystem
from ray import tune
from ray.train._internal.session import _FutureTrainingResult, _TrainingResult
from ray.tune.experiment import Trial

from ripieno.orchestrator.search.tune.messages import Raised
from ripieno.orchestrator.search.tune.result_unpickling import load_if_available

_FILESYSTEM = LocalFileSystem()


class StoredCheckpoint(tune.Checkpoint):  # type: ignore[misc]
    """A checkpoint that the run `run` has also stored under the reference `ref`, for workers on other hosts."""

    run = ""
    ref = ""


class FinishedSave(_FutureTrainingResult):  # type: ignore[misc]
    """The answer to a scheduler that asks for a trial's checkpoint."""

    def __init__(self, checkpoint: Any, result: dict[str, Any]) -> None:
        self._saved = _TrainingResult(checkpoint, result)

    def resolve(self, block: bool = True) -> Any:
        return self._saved


class TuneTrial(Trial):  # type: ignore[misc]
    """A trial.

    Attributes:
        root: The experiment's folder.
        number: Its number in the current run, from its first start.
        saves: The number of checkpoints that it has saved.
        lent: The last checkpoint that a scheduler has asked for.
        is_stopped_early: Its scheduler has stopped it before the maximum time.
        is_told: Its searcher expects no more results under its ID.
        is_foreign: After a crash, its searcher suggested another configuration than the one that had run.
    """

    root = ""
    status: str
    relative_logdir: str | None
    number: int | None = None
    saves = 0
    lent: Any = None
    raised: Raised | None = None
    is_stopped_early = False
    is_told = False
    is_foreign = False

    @property
    def storage(self) -> Any:
        folder = f"{self.root}/{self.relative_logdir}" if self.relative_logdir else None
        return SimpleNamespace(
            storage_filesystem=_FILESYSTEM,
            experiment_dir_name=self.root.rpartition("/")[2],
            experiment_fs_path=self.root,
            experiment_driver_staging_path=self.root,
            trial_dir_name=self.relative_logdir,
            trial_fs_path=folder,
            trial_driver_staging_path=folder,
        )

    @storage.setter
    def storage(self, _: None) -> None:
        return

    def init_local_path(self) -> None:
        if self.relative_logdir:
            Path(self.path).mkdir(parents=True, exist_ok=True)

    def move(self, root: str) -> None:
        """Follow an experiment's folder to a new place."""
        manager = self.run_metadata.checkpoint_manager
        saved = filter(None, (*manager.best_checkpoint_results, manager.latest_checkpoint_result))
        for checkpoint in {id(item.checkpoint): item.checkpoint for item in saved}.values():
            checkpoint.path = checkpoint.path.replace(self.root, root, 1)
        self.root = root

    def add_checkpoint(self, checkpoint: StoredCheckpoint, result: dict[str, Any]) -> None:
        """Register a checkpoint. Tune deletes those beyond `num_to_keep`."""
        self.saves += 1
        with suppress(FileNotFoundError):  # it was deleted before a crash
            self.run_metadata.checkpoint_manager.register_checkpoint(_TrainingResult(checkpoint, result))

    def get_pickled_error(self) -> Any:
        if self.raised and self.status == self.ERROR:
            with suppress(Exception):
                error = load_if_available(self.raised.pickled)
                error.add_note(self.raised.traceback)
                return error
        return None

    def get_error(self) -> Any:
        return tune.TuneError(self.raised.traceback) if self.raised and self.status == self.ERROR else None

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self.temporary_state.__init__()  # it pickles nothing
