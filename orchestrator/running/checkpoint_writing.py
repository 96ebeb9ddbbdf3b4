"""Checkpoint files written during a run."""

from __future__ import annotations

from collections.abc import Callable

import structlog

from ripieno.orchestrator.core.engine_interfaces import Strategy
from ripieno.orchestrator.core.event_and_action_types import Actions, EventBatch, Model
from ripieno.orchestrator.running.model_writer import ModelWriter
from ripieno.orchestrator.running.run_storage_handles import OpenRun
from ripieno.orchestrator.storage.file_store import Storage
from ripieno.orchestrator.storage.run_folder import locate_part
from ripieno.orchestrator.storage.uris import join_uri
from ripieno.orchestrator.worker_pools.executor_interface import WorkFailed

SUFFIX = ".safetensors"

_log = structlog.get_logger(__name__)


class CheckpointFiles:
    """An observer that keeps the checkpoints listed by `Verb.checkpoints` on disk and deletes the others.

    Each is stored as NAME.safetensors, with the same metadata as the final model. A failed write is logged and retried
    when that checkpoint next changes; training continues. `on_written` gets each new file's path or URI.

    Cost: about 10 ms per million parameters for each changed checkpoint.
    """

    def __init__(
        self,
        run: OpenRun,
        strategy: Strategy,
        writer: ModelWriter,
        on_written: Callable[[str], None] = lambda path: None,
    ) -> None:
        self._run, self._strategy, self._writer, self._on_written = run, strategy, writer, on_written
        self._location = locate_part("checkpoints", run.spec.storage, run.files)
        self._storage = Storage(self._location)
        self._written: dict[str, Model | None] | None = None  # by name; None for a file from an earlier engine

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        if not actions.rows and self._written is not None:
            return  # checkpoints change only together with step or evaluation metrics
        current = self._run.verb.checkpoints(self._strategy)
        if (not current and not self._written) or current == self._written:
            return
        if self._written is None:
            self._written = dict.fromkeys(self._list_existing())
        for name in self._written.keys() - current.keys():
            self._try(self._storage.remove, name + SUFFIX)
        for name, model in current.items():
            if self._written.get(name) != model:
                self._try(self._write, name + SUFFIX, model)
        self._written = dict(current)

    def _list_existing(self) -> set[str]:
        try:
            return {name.removesuffix(SUFFIX) for name in self._storage.names()}
        except OSError as error:
            _log.warning("checkpoints_not_listed", reason=str(error))
            return set()

    def _write(self, file: str, model: Model) -> None:
        self._storage.write(file, self._writer.encode_model(self._run.values.get(model.weights), model.arguments))
        self._on_written(join_uri(self._location, file))

    def _try(self, change: Callable[..., None], file: str, *extra: Model) -> None:
        try:
            change(file, *extra)
        except (OSError, WorkFailed) as error:
            _log.warning("checkpoint_not_written", file=file, reason=str(error))
