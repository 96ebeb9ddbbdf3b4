"""The base class of users' callbacks, and the view of a run that they receive."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True, slots=True)
class RunHandle:
    """A run in progress, as a `Callback` sees it.

    Attributes:
        name: The run's ID.
        folder: The run's folder.
        step: The training step, federated round or search result that the call is about.
    """

    name: str
    folder: Path
    step: int
    _request_stop: Callable[[str], None] = field(repr=False)

    def stop(self, reason: str = "") -> None:
        """Ask the run to end early. It finishes the step in progress, then evaluates and saves its model as usual.

        A search waits for its running trials. A merge or a command has no early end, so it is interrupted and can be
        resumed. The request is journaled: a resume and a replay stop at the same point without calling the callback.

        Args:
            reason: Shown in the run's summary.
        """
        self._request_stop(reason)


class Callback:
    """Code that reacts to a run's progress. Override any of the methods, and list the class under `callbacks`.

    The engine creates one instance without arguments, again after a resume, and waits for each call. An exception is
    reported and does not end the run. Callbacks may log like a task, and are not called in a dry run or a replay.
    """

    def on_evaluation(self, run: RunHandle, metrics: Mapping[str, float]) -> None:
        """React to an evaluation or, in a search, to new results of trials.

        Args:
            run: The run.
            metrics: As they are named in MLflow, such as `validation_loss`, `test_accuracy` or `best_accuracy`.
        """

    def on_checkpoint(self, run: RunHandle, path: str) -> None:
        """React to a file that `train.checkpoints` has written.

        Args:
            run: The run.
            path: The file's path, or its URI if the spec sets `storage`.
        """

    def on_end(self, run: RunHandle, status: str, metrics: Mapping[str, float]) -> None:
        """React to the end of the run, after its model has been saved.

        Args:
            run: The run.
            status: "done", "failed" or "interrupted".
            metrics: The final metrics.
        """
