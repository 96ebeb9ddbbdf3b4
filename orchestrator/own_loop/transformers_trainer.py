"""Backup workers for the `Trainer` of transformers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from math import ceil
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
import transformers
from torch.utils.data import IterableDataset

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.backup_workers import MAX_LAG, BackupWorkers
from ripieno.orchestrator.own_loop.kept_loop.shared_loader import SharedLoader
from ripieno.orchestrator.own_loop.ranks.default_process_group import connect_rank
from ripieno.orchestrator.own_loop.replica.loop_replica import LoopReplica

COUNTERS = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step")
DDP_OPTIONS = ("ddp_backend", "ddp_bucket_cap_mb", "deepspeed", "fsdp", "parallelism_config", "auto_find_batch_size")


@dataclass
class BackupWorkersArguments(transformers.TrainingArguments):
    """`TrainingArguments` with the `quorum` and `max_lag` of `BackupWorkers`. Creating them connects the ranks."""

    quorum: str = field(default="dynamic", metadata={"help": "dynamic, full, or the number of gradients to wait for"})
    max_lag: int = field(default=MAX_LAG, metadata={"help": "the most steps that a rank may fall behind"})

    def __post_init__(self) -> None:
        if (rank := connect_rank()) is not None:
            rank.state.timeout_s = self.ddp_timeout
        super().__post_init__()  # type: ignore[no-untyped-call]


class BackupWorkersTrainer(transformers.Trainer):
    """A `Trainer` that skips stragglers and survives lost ranks. To use a subclass, derive from this class and it."""

    _replica: LoopReplica | None = None
    _loader: SharedLoader | None = None
    _replaced: object = None  # the iterator of transformers for the current epoch

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Train like `transformers.Trainer.train`. A rank that joins later resumes at its peer's step."""
        if (rank := connect_rank()) is None:
            return super().train(resume_from_checkpoint, *args, **kwargs)
        given = [name for name in DDP_OPTIONS if getattr(self.args, name, None)] + ["model_init"] * bool(
            self.model_init
        )
        if self.args.ddp_broadcast_buffers is False:
            given.append("ddp_broadcast_buffers=False")
        if given:
            raise LoopError(f"{given[0]} is not supported with backup workers. Remove it.")
        if self.args.world_size != rank.state.world_size:
            raise LoopError("transformers ignores the other ranks, because it found no GPU. Pass use_cpu=True.")
        options = {name: getattr(self.args, name) for name in ("quorum", "max_lag") if hasattr(self.args, name)}
        assert self.model is not None
        self._workers = BackupWorkers(self.model, _Progress(self), **options)
        self._replica = self._workers._replica
        assert self._replica is not None
        self._replica.missed.runs_body = False
        self._replica.knows_step = True
        self._replica.numbering.finish()  # transformers finds its position itself
        self._loader = None
        self.add_callback(callback := _Registration(self))
        without_ddp = partial(self.accelerator.prepare_model, evaluation_mode=True)
        try:
            with TemporaryDirectory() as folder, _replace(self.accelerator, "prepare_model", without_ddp):
                if not rank.state.is_joining:
                    return super().train(resume_from_checkpoint, *args, **kwargs)
                self.state.save_to_json(str(Path(folder, "trainer_state.json")))
                with _replace(self, "_load_from_checkpoint", bool), _replace(self.args, "ignore_data_skip", False):
                    return super().train(folder, *args, **kwargs)
        finally:
            self.remove_callback(callback)
            self._replica = None

    def get_batch_samples(self, epoch_iterator: Any, num_batches: int, *args: Any) -> Any:
        """Take a step's batches from the shared loader. Weighting the gradient replaces the gather of token counts."""
        if (replica := self._replica) is None:
            return super().get_batch_samples(epoch_iterator, num_batches, *args)
        if self._loader is not None and epoch_iterator is not self._replaced:
            accumulation = self.args.gradient_accumulation_steps
            replica.epoch, steps = divmod(self.state.global_step, ceil(len(self._loader) / accumulation))
            skipped = 0 if self.args.ignore_data_skip else steps * accumulation
            self._replaced, self._batches = epoch_iterator, self._loader._iterate(replica.epoch, skipped)
        with _replace(self.args, "average_tokens_across_devices", False) as averages_tokens:
            source = epoch_iterator if self._loader is None else self._batches
            batches, tokens = super().get_batch_samples(source, num_batches, *args)
        self._count = len(batches)
        if averages_tokens and tokens is not None:
            replica.weight, tokens = float(tokens), tokens + (tokens == 0)
        return batches, tokens

    def training_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Run the inherited step through the replica. The loss of a whole step is the mean over the counted ranks."""
        if (replica := self._replica) is None:
            return super().training_step(model, inputs, *args, **kwargs)
        compute_loss, backward = self.compute_loss, self.accelerator.backward

        def log_and_backward(loss: torch.Tensor, **options: Any) -> None:
            self._workers.log(loss=loss * self._count)
            backward(loss, **options)

        syncs = self.accelerator.sync_gradients
        replica.set_syncs(syncs)
        replica.open_step()
        if replica.is_missed and replica.has_result:
            if syncs:
                replica.finish_step()
            return self._get_step_loss(replica, syncs)
        with (
            _replace(self.args, "average_tokens_across_devices", False),
            _replace(self, "compute_loss", lambda *given, **named: replica.call(compute_loss, given, named)),
            _replace(self.accelerator, "backward", log_and_backward),
        ):
            super().training_step(model, inputs, *args, **kwargs)
        return self._get_step_loss(replica, syncs)

    def _get_step_loss(self, replica: LoopReplica, ends_step: bool) -> torch.Tensor:
        return torch.tensor(replica.metrics.get("loss", 0.0) if ends_step else 0.0, device=self.args.device)


class _Registration(transformers.TrainerCallback):
    def __init__(self, trainer: BackupWorkersTrainer) -> None:
        self._trainer = trainer

    def on_train_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        trainer, optimizer, loader = self._trainer, objects["optimizer"], objects["train_dataloader"]
        while hasattr(optimizer, "optimizer"):
            optimizer = optimizer.optimizer
        trainer._workers.register(optimizer, objects["lr_scheduler"], trainer.accelerator.scaler)
        if trainer._replica is not None and not isinstance(loader.dataset, IterableDataset):
            trainer._loader = SharedLoader(trainer._replica, loader, False, None)


class _Progress:
    """The counters of a `Trainer` and of its stateful callbacks, such as early stopping."""

    def __init__(self, trainer: BackupWorkersTrainer) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        return {
            "state": {name: value for name, value in vars(trainer.state).items() if not name.endswith("process_zero")},
            "counters": {name: getattr(trainer, name) for name in COUNTERS if hasattr(trainer, name)},
            "callbacks": [callback.state()["attributes"] for callback in self._list_stateful()],
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        vars(self._trainer.state).update(saved["state"])
        vars(self._trainer).update(saved["counters"])
        for callback, attributes in zip(self._list_stateful(), saved["callbacks"], strict=True):
            vars(callback).update(attributes)

    def _list_stateful(self) -> list[Any]:
        stateful = transformers.trainer_callback.ExportableState
        return [callback for callback in self._trainer.callback_handler.callbacks if isinstance(callback, stateful)]


@contextmanager
def _replace(owner: object, name: str, value: object) -> Iterator[Any]:
    """Set an attribute within the block, and yield its previous value."""
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield before
    finally:
        setattr(owner, name, before)
