"""Backup workers for Lightning's `Trainer`."""

from __future__ import annotations

import os
import pickle
import sys
from contextlib import AbstractContextManager
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.backup_workers import MAX_LAG, BackupWorkers
from ripieno.orchestrator.own_loop.ranks.default_process_group import connect_rank, init_process_group
from ripieno.orchestrator.own_loop.ranks.step_exchange import average_logged
from ripieno.trainers.gradient_exchange.process_group import TIMEOUT

if TYPE_CHECKING or "lightning" in sys.modules or "pytorch_lightning" not in sys.modules:
    from lightning.pytorch.strategies import DDPStrategy
else:
    from pytorch_lightning.strategies import DDPStrategy


class BackupWorkersStrategy(DDPStrategy):
    """A replacement for the strategy "ddp" that skips stragglers and survives lost ranks.

    Args:
        quorum: See `BackupWorkers`.
        max_lag: See `BackupWorkers`.
        timeout: See `init_process_group`.
    """

    def __init__(self, quorum: str | int = "dynamic", max_lag: int = MAX_LAG, timeout: timedelta = TIMEOUT) -> None:
        super().__init__()
        self._quorum, self._max_lag, self._wait_limit = quorum, max_lag, timeout

    def setup_distributed(self) -> None:
        self.set_world_ranks()
        cluster: Any = self.cluster_environment
        os.environ.update(RANK=str(self.global_rank), WORLD_SIZE=str(self.world_size))
        os.environ.update(MASTER_ADDR=cluster.main_address, MASTER_PORT=str(cluster.main_port))
        init_process_group(timeout=self._wait_limit)
        super().setup_distributed()

    def configure_ddp(self) -> None:
        module: Any = self.lightning_module
        if not module.automatic_optimization:
            raise LoopError("automatic_optimization=False is not supported with backup workers. Use strategy='ddp'.")
        self._workers = BackupWorkers(module, quorum=self._quorum, max_lag=self._max_lag)
        self._trainer: Any = module.trainer
        self._may_skip = False
        self._returns_loss_alone = False
        if (replica := self._workers._replica) is not None:
            replica.missed.runs_body = False
            replica.knows_step = True
            replica.numbering.finish()  # Lightning finds its position itself
        # Lightning broadcasts SIGTERM, which makes all ranks wait before every batch. Here each rank gets its own.
        self._trainer._signal_connector._sigterm_notifier_fn = self._note_sigterm
        self._trainer.fit_loop.epoch_loop._broadcast_sigterm_tensor = lambda: None

    def _note_sigterm(self, number: int, frame: object) -> None:
        self._trainer._signal_connector.received_sigterm = True
        if self.launcher is not None:
            self.launcher.kill(number)

    def on_train_start(self) -> None:
        schedulers = (config.scheduler for config in self.lr_scheduler_configs)
        stateful = (*self._trainer.callbacks, self._trainer.datamodule, self.precision_plugin)
        self._workers.register(*self.optimizers, *schedulers, *stateful, _Progress(self._trainer))
        self._workers._hooks.epoch = self._trainer.current_epoch

    def process_dataloader(self, dataloader: object) -> object:
        assert self.lightning_module is not None
        is_indexed = isinstance(dataloader, DataLoader) and not isinstance(dataloader.dataset, IterableDataset)
        if isinstance(dataloader, DataLoader) and is_indexed and self.lightning_module.trainer.training:
            return self._workers.share(dataloader, whole_epochs=False)
        return dataloader

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        self._may_skip = batch_idx > 0  # `self.log` must run in each epoch, for the collectives at its end

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's step. In place of one that this rank has missed, return the others' mean loss."""
        replica = self._workers._replica
        if replica is not None and self._may_skip and self._returns_loss_alone:
            replica.open_step()
            if replica.is_missed and replica.has_result:
                means = average_logged(list(replica.rank.steps.results[0].counted.values()))
                if "loss" in means:
                    return replica.missed.anchor + means["loss"]
        outputs = self._workers._hooks.call(super().training_step, args, kwargs)
        self._returns_loss_alone = isinstance(outputs, torch.Tensor) or list(outputs or ()) == ["loss"]
        if (loss := outputs.get("loss") if isinstance(outputs, dict) else outputs) is not None:
            self._workers.log(loss=loss)
        return outputs

    def block_backward_sync(self) -> AbstractContextManager[None]:  # type: ignore[override]
        return self._workers.no_sync()

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """The lowest rank that is present stands in for an absent source."""
        if not torch.distributed.is_initialized() or (rank := connect_rank()) is None:
            return obj
        messages = rank.collectives.gather("broadcast", pickle.dumps(obj))
        return pickle.loads(messages.get(src, messages[min(messages)]))


class _Progress:
    """The counters of the fit loop."""

    def __init__(self, trainer: Any) -> None:
        self._loop = loop = trainer.fit_loop.epoch_loop
        self._trackers = [trainer.fit_loop.epoch_progress, loop.batch_progress, loop.scheduler_progress]
        self._trackers += [loop.automatic_optimization.optim_progress]

    def state_dict(self) -> dict[str, Any]:
        return {"loop": self._loop.on_save_checkpoint(), "trackers": [item.state_dict() for item in self._trackers]}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        self._loop.on_load_checkpoint(saved["loop"])
        for tracker, state in zip(self._trackers, saved["trackers"], strict=True):
            tracker.load_state_dict(state)
