"""The deletion of the checkpoints of a search's trials, as soon as no resume needs them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from contextlib import contextmanager, suppress
from shutil import rmtree

from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.engine_interfaces import Observer
from ripieno.orchestrator.engine.core.messages import NO_ACTIONS, Actions, EventBatch, Result
from ripieno.orchestrator.engine.core.objective_function_trial_requests import SAVED
from ripieno.orchestrator.engine.journal.records import Kept
from ripieno.orchestrator.engine.storage.checkpoint_folders import CheckpointFolders
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import iter_unfinished_work
from ripieno.orchestrator.engine.tensor_store.saved_checkpoints import locate_values
from ripieno.orchestrator.runs.lifecycle.run_storage_handles import OpenRun
from ripieno.orchestrator.search.strategy.objective_function_search import ObjectiveTrials
from ripieno.orchestrator.search.trials.checkpoint_transfer import CheckpointServer


@contextmanager
def free_checkpoints(run: OpenRun, core: Core) -> Iterator[Sequence[Observer]]:
    """Yield the observers that free a run's checkpoints. Exiting waits for their deletions."""
    if not isinstance(core.strategy, ObjectiveTrials):
        yield ()
        return
    run.backup.list_checkpoints = core.strategy.list_checkpoints
    try:
        with run.deletions:
            yield [_CheckpointSweeper(run, core, core.strategy)]
    finally:
        run.backup.list_checkpoints = None  # after a failure, the strategy is ahead of what a resume replays


def serve_checkpoints(run: OpenRun) -> CheckpointServer:
    """Return the server for the run's workers, which holds back trials that save faster than the run deletes."""

    def await_deletions() -> None:
        with suppress(RuntimeError):  # the engine is ending
            run.deletions.submit(lambda: None).result()

    return CheckpointServer(locate_values(run.spec.storage, run.files), await_deletions)


def remove_checkpoints(run: OpenRun) -> None:
    """Delete the checkpoints of a run that is done. Its best trials have their own links or copies."""
    rmtree(_open_folders(run).path, ignore_errors=True)


def _open_folders(run: OpenRun) -> CheckpointFolders:
    return CheckpointFolders(locate_values(run.spec.storage, run.files))


class _CheckpointSweeper:
    """Deletes replaced checkpoints, and those that lost workers and killed engines have left.

    None are kept for snapshots: a resume that goes back to one may start a trial without its checkpoint.
    Cost: O(running trials) per event batch while there are checkpoints.
    """

    def __init__(self, run: OpenRun, core: Core, strategy: ObjectiveTrials) -> None:
        self._run = run
        self._core = core
        self._strategy = strategy
        self._folders = _open_folders(run)
        self._kept = set(self._folders.list_work_ids())

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        if actions is NO_ACTIONS:  # the run has failed, and a resume continues from before this batch
            return
        results = (event for event in batch.events if isinstance(event, Result))
        may_have_written = any(result.failure or SAVED in result.metrics for result in results)
        if not (self._kept or may_have_written or self._strategy.progress.kept_state):
            return
        kept = {*self._strategy.list_checkpoints(), *self._run.backup.list_held_checkpoints()}
        if self._kept - kept:
            self._run.journal.append(Kept({}))  # a resume would drop a batch that a failure follows directly
        if kept != self._kept or may_have_written:
            self._kept = kept
            writing = {work.id for work in iter_unfinished_work(self._core)}
            self._run.deletions.submit(self._delete_others, kept, writing, self._strategy.progress.next_id)

    def _delete_others(self, kept: Set[str], writing: Set[int], next_id: int) -> None:
        """Delete what ended work items have written, except `kept`. After an error, the next sweep tries again."""
        stored = self._folders.list_work_ids()
        ended = {ref for ref, work_id in stored.items() if work_id < next_id and work_id not in writing}
        if unneeded := ended - kept:
            self._run.journal.sync()  # a power loss must not bring back a state that needs them
            for ref in unneeded:
                rmtree(self._folders.locate(ref), ignore_errors=True)
