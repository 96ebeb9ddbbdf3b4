"""A worker's copy of an objective's state, which the run stores like a checkpoint."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING

from ripieno.orchestrator.search.trials.kept_state import STATE_FILE, StateChange, explain_loss

if TYPE_CHECKING:
    from ripieno.orchestrator.search.trials.checkpoint_transfer import CheckpointClient


class StateTransfer:
    """Loads the state that another worker has left, and stores each change. Thread-safe.

    Args:
        make_folder: Returns a new temporary folder.
    """

    def __init__(self, checkpoints: CheckpointClient, make_folder: Callable[[], str]) -> None:
        self._checkpoints, self._make_folder = checkpoints, make_folder
        self._folder = ""
        self._known: set[str] = set()  # the stored states that the copy equals or has replaced
        self._change: StateChange | None = None
        self._lock = Lock()

    def prepare(self, ref: str) -> str:
        """Return the path of the file for the next trial. `ref` is the run's latest state, or "".

        Raises:
            OSError: The state cannot be loaded.
        """
        with self._lock:
            if not (self._folder and Path(self._folder).is_dir()):
                self._folder, self._known = self._make_folder(), set()
            file = Path(self._folder, STATE_FILE)
            if ref and ref not in self._known:
                file.unlink(missing_ok=True)  # the run may have a hard link to it
                try:
                    self._checkpoints.load(ref, file.parent)
                except OSError as error:
                    self._change = StateChange(explain_loss(error))
                    raise
                self._known.add(ref)
            return str(file)

    def note(self, change: StateChange | None) -> None:
        with self._lock:
            if change is not None and not (self._change and self._change.refusal):
                self._change = change

    def store(self, trial: int, work_id: int) -> dict[str, str]:
        """Store the latest change, if there is one. Return the fields of `TrialDetails` that describe it."""
        with self._lock:
            change, self._change = self._change, None
            if change is None or change.refusal:
                return {"refusal": change.refusal} if change else {}
            try:
                ref = self._checkpoints.save(Path(self._folder), trial, work_id, link=True)
            except OSError as error:
                return {
                    "refusal": f"the objective's state cannot be stored: {error}. Correct that, and resume the search"
                }
            self._known.add(ref)
            return {"state": ref}
